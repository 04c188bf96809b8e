# A pod for commands that need the operator's key, such as backups. Follow the page "Kubernetes" of the manual.
# Its directory is read-only, so that no command can leave a new key or a revocation only here.
apiVersion: v1
kind: Pod
metadata: {name: vpn-operator}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: operator
      image: registry.example/raftstore:1
      command: [tini, --, sleep, 1h]
      env:
        - {name: RAFTSTORE_CONFIG, value: /operator/cluster.conf}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: operator, mountPath: /operator, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: operator, secret: {secretName: vpn-operator, defaultMode: 0440}}
    - {name: tmp, emptyDir: {}}
