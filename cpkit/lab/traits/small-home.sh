# The directory for Ansible's temporary files in the login user's home has 4 MB of space.
# Met where /home is a small partition, has a quota, or is on NFS.
mkdir -p /home/admin/.ansible
mount -t tmpfs -o "size=4m,mode=700,uid=$(id -u admin),gid=$(id -g admin)" tmpfs /home/admin/.ansible
