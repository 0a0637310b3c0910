# Ansible's temporary directory in the SSH user's home has only 4 MB of space.
# Common where /home is a small partition, has a quota, or is on NFS.
mkdir -p /home/admin/.ansible
mount -t tmpfs -o "size=4m,mode=700,uid=$(id -u admin),gid=$(id -g admin)" tmpfs /home/admin/.ansible
