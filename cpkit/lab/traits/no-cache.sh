# It cannot read the administrator's cache, so binaries are sent to it over SSH.
# Met on every real host; other lab hosts mount the cache to save time.
umount /var/cache/cpkit/artifacts
