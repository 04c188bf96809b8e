# Three servers that each embed their node. Follow the page "Kubernetes" of the manual, and name your own images.
apiVersion: v1
kind: Service
metadata: {name: vpn}
spec: # It gives each node its name. Clients need a Service of their own.
  clusterIP: None
  publishNotReadyAddresses: true # No pod is ready before the nodes have found each other.
  selector: {app: vpn}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: vpn}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: vpn}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: vpn}
spec:
  serviceName: vpn
  replicas: 3 # Scaling does not change the cluster's members.
  ordinals: {start: 1} # Each pod has its node's id, vpn-1 to vpn-3.
  podManagementPolicy: Parallel # One pod alone never becomes ready.
  selector: {matchLabels: {app: vpn}}
  template:
    metadata:
      labels: {app: vpn}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90 # for the drain
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: vpn}}}
      # A zonal volume keeps its pod in its zone, so use a storage class with `volumeBindingMode: WaitForFirstConsumer`,
      # and check the zones after the set-up. If two pods share one of three zones, replace the volume of one of them.
      topologySpreadConstraints: # only a preference, so the pods also run with fewer zones or none
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: vpn}}
      initContainers:
        - name: unpack # It writes cluster.conf and the node's key to /tmp/raftstore.
          image: registry.example/raftstore:1
          args: [install, --no-start, /run/bundle]
          env:
            - {name: NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: bundles, mountPath: /run/bundle, subPathExpr: $(NODE_ID).bundle, readOnly: true} # only its own
            - {name: data, mountPath: /var/lib/raftstore}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: server
          image: registry.example/server:1
          env:
            - {name: NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: RAFTSTORE_CONFIG, value: /tmp/raftstore/cluster.conf}
          resources:
            requests: {cpu: 500m, memory: 256Mi} # Set no CPU limit, because a throttled node can lose its lease.
          # With /readyz, an update could stop a pod before the two others have found each other.
          # This probe can hold up the next pod for as long as your DNS caches a pod's old address. After an outage of
          # all pods, the cluster can be down for just as long.
          readinessProbe: {httpGet: {path: /settledz, port: 7600}, periodSeconds: 2, timeoutSeconds: 2}
          # It allows five minutes, because a node does not answer while it replays its log.
          livenessProbe: {httpGet: {path: /livez, port: 7600}, periodSeconds: 10, timeoutSeconds: 3, failureThreshold: 30}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftstore}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: bundles, secret: {secretName: vpn, defaultMode: 0440}}
        - {name: tmp, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
