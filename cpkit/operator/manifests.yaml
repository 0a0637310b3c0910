apiVersion: v1
kind: Namespace
metadata:
  name: cpkit
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: cpkit-operator, namespace: cpkit}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: cpkit-operator, namespace: cpkit}
rules:
  # The controllers read these objects and write their status.
  - apiGroups: [cpkit.dev]
    resources: [controlplanes, backupschedules, backups]
    verbs: [get, list, watch]
  - apiGroups: [cpkit.dev]
    resources: [controlplanes/status, backupschedules/status, backups/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: cpkit-backups, namespace: cpkit}
rules:
  - apiGroups: [cpkit.dev]
    resources: [backups]
    verbs: [create, delete, patch] # patch sets the finalizer on Backups whose data must be deleted
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [cpkit]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: cpkit-control-plane, namespace: cpkit}
rules:
  - apiGroups: [cpkit.dev]
    resources: [controlplanes]
    verbs: [create]
  # The SSH key in this Secret grants root on every node. An upgrade writes the new versions to the Secret.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [cpkit-inventory]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: cpkit-leader, namespace: cpkit}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [cpkit-operator]
    verbs: [get, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: cpkit-operator, namespace: cpkit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cpkit-operator}
subjects: [{kind: ServiceAccount, name: cpkit-operator}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: cpkit-backups, namespace: cpkit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cpkit-backups}
subjects: [{kind: ServiceAccount, name: cpkit-operator}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: cpkit-control-plane, namespace: cpkit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cpkit-control-plane}
subjects: [{kind: ServiceAccount, name: cpkit-operator}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: cpkit-leader, namespace: cpkit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: cpkit-leader}
subjects: [{kind: ServiceAccount, name: cpkit-operator}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: cpkit-operator, namespace: cpkit}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: cpkit-operator}
---
apiVersion: v1
kind: Service
metadata: {name: cpkit-operator, namespace: cpkit, labels: {app: cpkit-operator}}
spec:
  clusterIP: None
  selector: {app: cpkit-operator}
  ports: [{name: metrics, port: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: cpkit-operator, namespace: cpkit}
spec:
  replicas: 2
  selector:
    matchLabels: {app: cpkit-operator}
  template:
    metadata:
      labels: {app: cpkit-operator}
    spec:
      serviceAccountName: cpkit-operator
      priorityClassName: system-cluster-critical
      shareProcessNamespace: true # lets the pause container reap the SSH processes that Ansible leaves
      terminationGracePeriodSeconds: 60
      nodeSelector: {node-role.kubernetes.io/control-plane: ""}
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, effect: NoSchedule}
        - {key: node.kubernetes.io/not-ready, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/unreachable, effect: NoExecute, tolerationSeconds: 30}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: cpkit-operator}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: operator
          image: IMAGE
          ports: [{name: metrics, containerPort: 8080}]
          env:
            # All replicas share one identity for the cluster lock, so that one can resume another's run.
            - {name: CPKIT_LOCK_OWNER, value: the operator}
            - {name: XDG_CACHE_HOME, value: /var/cache/cpkit}
            - {name: XDG_STATE_HOME, value: /var/cache/cpkit/state}
            - {name: AWS_SHARED_CREDENTIALS_FILE, value: /var/lib/cpkit/.ssh/aws-credentials}
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 150Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: memory, mountPath: /var/lib/cpkit}
            - {name: tmp, mountPath: /tmp}
            - {name: cache, mountPath: /var/cache/cpkit}
            - {name: store, mountPath: /var/lib/cpkit/.ssh}
      volumes:
        - {name: memory, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
        - {name: cache, emptyDir: {sizeLimit: 10Gi}}
        # Group-readable backup credentials: id_ed25519 and known_hosts for SFTP, aws-credentials for S3.
        - {name: store, secret: {secretName: cpkit-store, optional: true, defaultMode: 288}}
