---
kube_apiserver_extra_args: {}
kube_apiserver_audit_policy: ""
kube_apiserver_authentication: []
kube_apiserver_earlier_issuers: []
kube_apiserver_earlier_keys: []
