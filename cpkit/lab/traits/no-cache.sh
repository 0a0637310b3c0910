# The host cannot read the workstation's cache, so binaries are copied to it over SSH.
# Common to all real hosts; lab hosts normally mount the cache to save time.
umount /var/cache/cpkit/artifacts
