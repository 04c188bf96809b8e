# Bootstraps a new cluster. It changes nothing while any node has data, but empty volumes look like a new cluster. So
# never put it where it is applied again, and delete it with its secret. Follow the page "Kubernetes" of the manual.
apiVersion: batch/v1
kind: Job
metadata: {name: vpn-bootstrap}
spec:
  activeDeadlineSeconds: 900 # A Job that was forgotten must not wait for empty volumes.
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: bootstrap
          image: registry.example/raftstore:1
          args: [bootstrap, --config, /operator/cluster.conf, --timeout, 5m]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: operator, mountPath: /operator, readOnly: true}
      volumes:
        - {name: operator, secret: {secretName: vpn-operator, defaultMode: 0440}}
