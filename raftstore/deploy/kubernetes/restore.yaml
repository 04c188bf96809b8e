# A new volume for vpn-1, and a pod that restores a backup into it. Follow the page "Kubernetes" of the manual.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-vpn-1
  labels: {app: vpn}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}} # as in your StatefulSet
---
apiVersion: v1
kind: Pod
metadata: {name: vpn-restore}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: restore
      image: registry.example/raftstore:1
      command: [tini, --, sleep, 1h]
      env:
        - {name: RAFTSTORE_BUNDLE, value: /run/bundle}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: bundles, mountPath: /run/bundle, subPath: vpn-1.bundle, readOnly: true}
        - {name: data, mountPath: /var/lib/raftstore}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: bundles, secret: {secretName: vpn, defaultMode: 0440}}
    - {name: data, persistentVolumeClaim: {claimName: data-vpn-1}}
    - {name: tmp, emptyDir: {medium: Memory}}
