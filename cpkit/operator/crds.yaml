# The operator's custom resources. Later cpkit releases may add optional fields to v1alpha1. Changing the meaning of a
# field requires a new API version.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: controlplanes.cpkit.dev}
spec:
  group: cpkit.dev
  scope: Namespaced
  names: {kind: ControlPlane, listKind: ControlPlaneList, plural: controlplanes, singular: controlplane}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Healthy, type: string, jsonPath: '.status.conditions[?(@.type=="Healthy")].status'}
        - {name: Members, type: string, jsonPath: .status.members}
        - {name: May fail, type: integer, jsonPath: .status.mayFail}
        - {name: Version, type: string, jsonPath: .status.kubernetesVersion}
        - {name: Last read, type: date, jsonPath: .status.lastReadTime}
        - {name: Message, type: string, jsonPath: .status.message}
      schema:
        openAPIV3Schema:
          type: object
          description: The control plane of the cluster in which the operator runs.
          required: [spec]
          x-kubernetes-validations:
            - rule: self.metadata.name == 'cluster'
              message: a cluster has only one ControlPlane, which must be named cluster
          properties:
            spec:
              type: object
              properties:
                kubernetesVersion:
                  type: string
                  maxLength: 20
                  x-kubernetes-validations:
                    - {rule: "self.matches('^[0-9]+[.][0-9]+[.][0-9]+$')", message: 'must be a full version such as 1.37.2'}
                  description: Kubernetes version for all nodes, such as 1.37.2. A newer version starts a rolling upgrade.
                maxUnavailable:
                  type: integer
                  minimum: 1
                  default: 1
                  description: Number of workers to upgrade at a time.
                renewBeforeDays:
                  type: integer
                  minimum: 7
                  maximum: 90
                  default: 90
                  description: >-
                    Renew certificates this many days before they expire. Short-lived certificates are renewed when a third of
                    their lifetime remains.
                maintenanceWindows:
                  type: array
                  default: []
                  maxItems: 50
                  description: Periods in which changes may start. If empty, changes may start at any time.
                  items:
                    type: object
                    required: [start, hours]
                    properties:
                      start:
                        type: string
                        maxLength: 100
                        x-kubernetes-validations:
                          - {rule: "self.matches('^([^ ]+ +){4}[^ ]+$')", message: 'must be a five-field cron expression such as 0 2 * * 6'}
                        description: Cron expression for the start of the window.
                      hours: {type: integer, minimum: 1, maximum: 168, description: Length of the window in hours.}
                      timeZone: {type: string, default: UTC, description: Time zone of the cron expression.}
                paused: {type: boolean, default: false, description: Report status but make no changes.}
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                lastReadTime: {type: string, format: date-time, description: When the operator last read the nodes.}
                kubernetesVersion: {type: string, description: Versions that the API servers are running.}
                appliedVersion: {type: string, description: Last spec.kubernetesVersion that all nodes reached.}
                members: {type: string, description: Healthy and total etcd voting members.}
                mayFail: {type: integer, description: Number of additional etcd members that can fail without losing quorum.}
                message: {type: string}
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: backupschedules.cpkit.dev}
spec:
  group: cpkit.dev
  scope: Namespaced
  names: {kind: BackupSchedule, listKind: BackupScheduleList, plural: backupschedules, singular: backupschedule}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Schedule, type: string, jsonPath: .spec.schedule}
        - {name: Suspend, type: boolean, jsonPath: .spec.suspend}
        - {name: Last schedule, type: date, jsonPath: .status.lastScheduleTime}
        - {name: Last success, type: date, jsonPath: .status.lastSuccessfulTime}
        - {name: Message, type: string, jsonPath: .status.message}
      schema:
        openAPIV3Schema:
          type: object
          description: Backs up etcd and the cluster's keys on a schedule.
          required: [spec]
          x-kubernetes-validations:
            - rule: size(self.metadata.name) <= 40
              message: the name must have at most 40 characters, because backup names add a suffix to it
          properties:
            spec:
              type: object
              required: [schedule]
              properties:
                schedule:
                  type: string
                  maxLength: 100
                  x-kubernetes-validations:
                    - {rule: "self.matches('^([^ ]+ +){4}[^ ]+$')", message: 'must be a five-field cron expression such as 30 2 * * *'}
                  description: Cron expression for the backups. If several runs were missed, only the latest is made up.
                timeZone: {type: string, default: UTC, description: Time zone of the cron expression.}
                suspend: {type: boolean, default: false}
                store:
                  type: string
                  maxLength: 500
                  description: Backup location, as an s3:// or sftp:// URL. Defaults to backup_store in the inventory.
                  x-kubernetes-validations:
                    - rule: self.startsWith('s3://') || self.startsWith('sftp://')
                      message: must be an s3:// or sftp:// URL, because a local directory would be lost with the operator's Pod
                    - rule: "!self.matches('^[a-z0-9]+://[^/]*:[^/]*@')"
                      message: must not contain a password; put credentials in the Secret cpkit-store
                recipients:
                  type: array
                  maxItems: 20
                  description: Public keys to encrypt backups to. Defaults to backup_recipients in the inventory.
                  items:
                    type: string
                    maxLength: 1000
                    x-kubernetes-validations:
                      - rule: self.matches('^(age1|ssh-ed25519 |ssh-rsa )')
                        message: must be a public key that starts with age1, ssh-ed25519 or ssh-rsa
                deletionPolicy:
                  type: string
                  enum: [Retain, Delete]
                  default: Retain
                  description: Whether the stored data is kept or deleted when the Backup object is deleted.
                keep:
                  type: object
                  description: Retention rules, applied to this cluster's backups after each new one. If unset, all are kept.
                  properties:
                    last: {type: integer, minimum: 0, description: Number of most recent backups to keep.}
                    daily: {type: integer, minimum: 0, description: Number of days for which to keep the newest backup.}
                    weekly: {type: integer, minimum: 0, description: Number of weeks for which to keep the newest backup.}
                    monthly: {type: integer, minimum: 0, description: Number of months for which to keep the newest backup.}
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                lastScheduleTime: {type: string, format: date-time}
                lastSuccessfulTime: {type: string, format: date-time}
                message: {type: string}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: backups.cpkit.dev}
spec:
  group: cpkit.dev
  scope: Namespaced
  names: {kind: Backup, listKind: BackupList, plural: backups, singular: backup}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Backup, type: string, jsonPath: .status.backup}
        - {name: Revision, type: integer, jsonPath: .status.revision}
        - {name: Took, type: string, jsonPath: .status.duration}
        - {name: Drilled, type: date, jsonPath: .status.drilled}
        - {name: Age, type: date, jsonPath: .status.created}
        - {name: Message, type: string, jsonPath: .status.message}
      schema:
        openAPIV3Schema:
          type: object
          description: A backup in a backup location. Creating this object takes a backup immediately.
          properties:
            spec:
              type: object
              default: {}
              x-kubernetes-validations:
                - rule: >-
                    has(self.store) == has(oldSelf.store) && (!has(self.store) || self.store == oldSelf.store)
                    && has(self.backup) == has(oldSelf.backup) && (!has(self.backup) || self.backup == oldSelf.backup)
                  message: spec.store and spec.backup cannot be changed
              properties:
                backup: {type: string, maxLength: 200, description: Name of an existing backup that this object refers to.}
                store:
                  type: string
                  maxLength: 500
                  description: Backup location, as an s3:// or sftp:// URL. Defaults to backup_store in the inventory.
                  x-kubernetes-validations:
                    - rule: self.startsWith('s3://') || self.startsWith('sftp://')
                      message: must be an s3:// or sftp:// URL, because a local directory would be lost with the operator's Pod
                    - rule: "!self.matches('^[a-z0-9]+://[^/]*:[^/]*@')"
                      message: must not contain a password; put credentials in the Secret cpkit-store
                recipients:
                  type: array
                  maxItems: 20
                  description: Public keys to encrypt backups to. Defaults to backup_recipients in the inventory.
                  items:
                    type: string
                    maxLength: 1000
                    x-kubernetes-validations:
                      - rule: self.matches('^(age1|ssh-ed25519 |ssh-rsa )')
                        message: must be a public key that starts with age1, ssh-ed25519 or ssh-rsa
                deletionPolicy:
                  type: string
                  enum: [Retain, Delete]
                  default: Retain
                  description: Whether the stored data is kept or deleted when the Backup object is deleted.
            status:
              type: object
              properties:
                phase: {type: string, enum: [Running, Retrying, Completed, Failed]}
                message: {type: string}
                backup: {type: string, description: Name of the backup in its location.}
                store: {type: string}
                created: {type: string, format: date-time}
                revision: {type: integer, format: int64, description: etcd revision of the snapshot.}
                size: {type: integer, format: int64, description: Size in bytes.}
                duration: {type: string, description: 'Duration of the backup, if the operator took it.'}
                verified: {type: string, format: date-time, description: When the backup was last read back and verified.}
                drilled: {type: string, format: date-time, description: When a drill last restored the backup.}
                restore: {type: string, description: Command that restores the backup.}
