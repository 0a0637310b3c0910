# etcd's data directory is a mount point, so it cannot be renamed and contains lost+found.
# Common where etcd has a dedicated disk, as its documentation recommends.
mkdir -p /srv/etcd/lost+found /var/lib/etcd
mount --bind /srv/etcd /var/lib/etcd
