# Three shardraft hosts with mutual TLS, for Kubernetes 1.31 or later. See docs/deployment.md.
apiVersion: v1
kind: Service
metadata:
  name: shardraft
spec:
  clusterIP: None
  # Hosts must find each other before any of them can become ready.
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shardraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: shardraft}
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
  # RollingUpdate ignores the disruption budget, and would delete a healthy pod while another is down. To apply a
  # changed template, evict the pods as docs/deployment.md shows.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: shardraft}
  template:
    metadata:
      labels: {app: shardraft}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 75  # This includes the longest --http-drain.
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: shardraft}
      containers:
        - name: host
          image: shardraft:local
          args:
            - host
            - --id=$(ORDINAL)
            - --advertise=shardraft-$(ORDINAL).shardraft.$(NAMESPACE).svc:7400
            - --peer=1=shardraft-1.shardraft.$(NAMESPACE).svc:7400
            - --peer=2=shardraft-2.shardraft.$(NAMESPACE).svc:7400
            - --peer=3=shardraft-3.shardraft.$(NAMESPACE).svc:7400
            - --certificates=/etc/shardraft/host-$(ORDINAL)
            - --http=0.0.0.0:7480
            - --http-certificates=/etc/shardraft/gateway
            - --http-allow-host=shardraft-http
            - --rejoin-if-empty
            - --log-format=json
          env:
            - name: ORDINAL
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # The number of hosts in each pod. Request one CPU and 1Gi for each. See docs/many-cores.md.
            - {name: SHARDRAFT_HOST_PROCESSES, value: "1"}
            # At least one shard per planned host. Do not change this after the first start.
            - {name: SHARDRAFT_HOST_SHARDS, value: "8"}
            # Set to "true" once the cluster has started, so that empty volumes never found a second one.
            - {name: SHARDRAFT_HOST_NO_BOOTSTRAP, value: "false"}
          ports:
            - {name: shardraft, containerPort: 7400}
            - {name: https, containerPort: 7480}
          readinessProbe:
            httpGet: {path: /readyz, port: 7480, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          # /healthz answers while a starting host checks its data, however long that takes. A liveness or startup
          # probe of /readyz would kill a large host at every start.
          livenessProbe:
            httpGet: {path: /healthz, port: 7480, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/shardraft}
            - {name: tmp, mountPath: /tmp}
            # No subPath: such a mount would not receive renewed certificates.
            - {name: host-1, mountPath: /etc/shardraft/host-1, readOnly: true}
            - {name: host-2, mountPath: /etc/shardraft/host-2, readOnly: true}
            - {name: host-3, mountPath: /etc/shardraft/host-3, readOnly: true}
            - {name: gateway, mountPath: /etc/shardraft/gateway, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        # Each volume has all files of a secret, and the revocation list once there is one. See docs/revocation.md.
        # The list comes last, so that it replaces an older ca.crl in the first secret.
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
        - name: gateway
          projected:
            sources:
              - secret: {name: shardraft-gateway}
              - secret: {name: shardraft-revocations, optional: true, items: [{key: ca.crl, path: ca.crl}]}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
