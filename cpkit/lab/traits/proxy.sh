# Every service and shell has HTTP_PROXY set, without NO_PROXY. Nothing listens there, so any use of the proxy fails.
# Common in corporate networks where a proxy is the only route to the internet.
mkdir -p /etc/systemd/system.conf.d
cat >/etc/systemd/system.conf.d/proxy.conf <<END
[Manager]
DefaultEnvironment=HTTP_PROXY=http://127.0.0.1:3128 HTTPS_PROXY=http://127.0.0.1:3128
DefaultEnvironment=http_proxy=http://127.0.0.1:3128 https_proxy=http://127.0.0.1:3128
END
cat >/etc/environment <<END
HTTP_PROXY=http://127.0.0.1:3128
HTTPS_PROXY=http://127.0.0.1:3128
http_proxy=http://127.0.0.1:3128
https_proxy=http://127.0.0.1:3128
END
