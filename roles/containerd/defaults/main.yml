---
containerd_provider: cpkit
containerd_images: []
containerd_registry_mirrors: {}
containerd_registry_cas: {}
containerd_registry_logins: {}
containerd_http_proxy: ""
containerd_no_proxy: []
