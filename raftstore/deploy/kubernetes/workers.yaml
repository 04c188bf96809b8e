# Three nodes, each with workers beside it. Follow the page "Kubernetes" of the manual, and name your own images.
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
      annotations: {kubectl.kubernetes.io/default-container: node} # Commands need its key.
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
        - name: sockets # Otherwise the kubelet could create the workers' subPath, and the node could not use it.
          image: registry.example/raftstore:1
          command: [mkdir, -p, -m, "700", /tmp/raftstore, /tmp/raftstore/run]
          resources:
            requests: {cpu: 100m, memory: 16Mi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
        - name: node
          restartPolicy: Always # a sidecar, so it stops after the workers
          image: registry.example/raftstore:1
          args: [--drain]
          env:
            - {name: NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: RAFTSTORE_BUNDLE, value: /run/bundle}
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
            - {name: bundles, mountPath: /run/bundle, subPathExpr: $(NODE_ID).bundle, readOnly: true} # only its own
            - {name: data, mountPath: /var/lib/raftstore}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: workers
          image: registry.example/workers:1
          env:
            - {name: NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: RAFTSTORE_SOCKET, value: /run/raftstore/$(NODE_ID).sock}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          # your own check, which returns `host.is_ready`
          readinessProbe: {httpGet: {path: /, port: 8000}, periodSeconds: 2, timeoutSeconds: 2}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: # Never mount all of tmp, because it has the node's key.
            - {name: tmp, mountPath: /run/raftstore, subPath: raftstore/run, readOnly: true}
            - {name: tmp, mountPath: /tmp, subPath: workers}
      volumes:
        - {name: bundles, secret: {secretName: vpn, defaultMode: 0440}}
        - {name: tmp, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 5Gi}}}
