# Three shardraft hosts with mutual TLS, for Kubernetes 1.31 or later. See docs/deploy/kubernetes.md.
# generate-statefulset.sh generates this file from the Helm chart. Edit your own copy.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shardraft
spec:
  maxUnavailable: 1
  # The last surviving host is not ready. AlwaysAllow would let a drain evict it.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app: shardraft}
---
# The endpoint of clients.
apiVersion: v1
kind: Service
metadata:
  name: shardraft
spec:
  clusterIP: None
  # A host that is not ready still answers stale reads and the commands that repair a cluster.
  publishNotReadyAddresses: true
  selector: {app: shardraft}
  ports:
    - {name: shardraft, port: 7400}
---
apiVersion: v1
kind: Service
metadata:
  name: shardraft-http
spec:
  selector: {app: shardraft}
  ports:
    - {name: https, port: 7480}
---
# The advertised address of one pod. Unlike the pod's own address, it survives a restart, so DNS caches do no harm.
apiVersion: v1
kind: Service
metadata:
  name: shardraft-1
spec:
  # Hosts must find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: shardraft-1}
  ports:
    - {name: process-0, port: 7400}
    - {name: process-1, port: 7401}
    - {name: process-2, port: 7402}
    - {name: process-3, port: 7403}
    - {name: process-4, port: 7404}
    - {name: process-5, port: 7405}
    - {name: process-6, port: 7406}
    - {name: process-7, port: 7407}
    - {name: process-8, port: 7408}
    - {name: process-9, port: 7409}
    - {name: process-10, port: 7410}
    - {name: process-11, port: 7411}
    - {name: process-12, port: 7412}
    - {name: process-13, port: 7413}
    - {name: process-14, port: 7414}
    - {name: process-15, port: 7415}
---
# The advertised address of one pod. Unlike the pod's own address, it survives a restart, so DNS caches do no harm.
apiVersion: v1
kind: Service
metadata:
  name: shardraft-2
spec:
  # Hosts must find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: shardraft-2}
  ports:
    - {name: process-0, port: 7400}
    - {name: process-1, port: 7401}
    - {name: process-2, port: 7402}
    - {name: process-3, port: 7403}
    - {name: process-4, port: 7404}
    - {name: process-5, port: 7405}
    - {name: process-6, port: 7406}
    - {name: process-7, port: 7407}
    - {name: process-8, port: 7408}
    - {name: process-9, port: 7409}
    - {name: process-10, port: 7410}
    - {name: process-11, port: 7411}
    - {name: process-12, port: 7412}
    - {name: process-13, port: 7413}
    - {name: process-14, port: 7414}
    - {name: process-15, port: 7415}
---
# The advertised address of one pod. Unlike the pod's own address, it survives a restart, so DNS caches do no harm.
apiVersion: v1
kind: Service
metadata:
  name: shardraft-3
spec:
  # Hosts must find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: shardraft-3}
  ports:
    - {name: process-0, port: 7400}
    - {name: process-1, port: 7401}
    - {name: process-2, port: 7402}
    - {name: process-3, port: 7403}
    - {name: process-4, port: 7404}
    - {name: process-5, port: 7405}
    - {name: process-6, port: 7406}
    - {name: process-7, port: 7407}
    - {name: process-8, port: 7408}
    - {name: process-9, port: 7409}
    - {name: process-10, port: 7410}
    - {name: process-11, port: 7411}
    - {name: process-12, port: 7412}
    - {name: process-13, port: 7413}
    - {name: process-14, port: 7414}
    - {name: process-15, port: 7415}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shardraft
spec:
  serviceName: shardraft
  replicas: 3
  # The ordinal is the host id, and ids start at 1.
  ordinals: {start: 1}
  # With OrderedReady, one pod that is down or has lost its volume would keep the later pods from starting.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  # RollingUpdate ignores the disruption budget, and would delete a healthy pod while another is down. To apply a
  # changed template, evict the pods as docs/deploy/kubernetes.md shows.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: shardraft}
  template:
    metadata:
      labels: {app: shardraft}
      annotations: {}
    spec:
      terminationGracePeriodSeconds: 75  # This includes the longest --http-drain.
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      nodeSelector: {}
      tolerations: []
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: shardraft}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: shardraft}
      containers:
        - name: host
          image: shardraft:local
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - host
            - --id=$(ORDINAL)
            - --advertise=shardraft-$(ORDINAL).$(NAMESPACE).svc:7400
            - --peer=1=shardraft-1.$(NAMESPACE).svc:7400
            - --peer=2=shardraft-2.$(NAMESPACE).svc:7400
            - --peer=3=shardraft-3.$(NAMESPACE).svc:7400
            - --rejoin-if-empty
            - --http=0.0.0.0:7480
            - --certificates=/etc/shardraft/host-$(ORDINAL)
            - --http-certificates=/etc/shardraft/gateway
          ports:
            - {name: shardraft, containerPort: 7400}
            - {name: https, containerPort: 7480}
          readinessProbe:
            httpGet: {path: "/readyz?strict=true", port: 7480, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          # /healthz answers while a starting host checks its data, however long that takes. A liveness or startup
          # probe of /readyz would kill a large host at every start.
          livenessProbe:
            httpGet: {path: /healthz, port: 7480, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          env:
            - name: ORDINAL
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: SHARDRAFT_HOST_DOMAIN
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            # The number of hosts in each pod. Each needs one CPU, 1Gi, and a port in the pod's Service.
            - {name: SHARDRAFT_HOST_PROCESSES, value: "1"}
            # At least one shard per planned host. Do not change this after the first start.
            - {name: SHARDRAFT_HOST_SHARDS, value: "8"}
            # Set to "true" once the cluster has started, so that the loss of all volumes never founds an empty one.
            - {name: SHARDRAFT_HOST_NO_BOOTSTRAP, value: "false"}
            # For commands under kubectl exec.
            - {name: SHARDRAFT_CERTIFICATES, value: /etc/shardraft/gateway}
            # HTTP is drained, because a Service still sends requests to a pod that has just begun to stop.
            - {name: SHARDRAFT_HOST_HTTP_ALLOW_HOST, value: "shardraft-http"}
            - {name: SHARDRAFT_HOST_HTTP_DRAIN, value: "5"}
            - {name: SHARDRAFT_HOST_LOG_FORMAT, value: "json"}
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/shardraft}
            - {name: tmp, mountPath: /tmp}
            # No subPath: such a mount would not receive renewed certificates.
            - {name: gateway, mountPath: /etc/shardraft/gateway, readOnly: true}
            - {name: host-1, mountPath: /etc/shardraft/host-1, readOnly: true}
            - {name: host-2, mountPath: /etc/shardraft/host-2, readOnly: true}
            - {name: host-3, mountPath: /etc/shardraft/host-3, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        # Each volume has all files of a Secret, and the revocation list once there is one. See docs/troubleshooting/revocation.md.
        # The list comes last, so that it replaces an older ca.crl in the first Secret.
        - name: gateway
          projected:
            sources:
              - secret: {name: shardraft-gateway}
              - secret: {name: shardraft-revocations, optional: true, items: [{key: ca.crl, path: ca.crl}]}
        - name: host-1
          projected:
            sources:
              - secret: {name: shardraft-host-1}
              - secret: {name: shardraft-revocations, optional: true, items: [{key: ca.crl, path: ca.crl}]}
        - name: host-2
          projected:
            sources:
              - secret: {name: shardraft-host-2}
              - secret: {name: shardraft-revocations, optional: true, items: [{key: ca.crl, path: ca.crl}]}
        - name: host-3
          projected:
            sources:
              - secret: {name: shardraft-host-3}
              - secret: {name: shardraft-revocations, optional: true, items: [{key: ca.crl, path: ca.crl}]}
  volumeClaimTemplates:
    # The API server adds the version and the kind. Without them here, Argo CD can stay out of sync.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
