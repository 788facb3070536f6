{{- $name := include "shardraft.store" . }}
{{- $hosts := .Values.hosts }}
{{- /* Users of the plain manifest raise the number of processes by editing only the variable. */}}
{{- $ports := empty .Values.plainManifest | ternary (int $hosts.processes) 16 -}}
# The endpoint of clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "shardraft.objectLabels" (list $ "host") | nindent 2 }}
spec:
  clusterIP: None
  # A host that is not ready still answers stale reads and the commands that repair a cluster.
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: shardraft, port: 7400}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-http
  {{- include "shardraft.objectLabels" (list $ "host") | nindent 2 }}
spec:
  selector: {app: {{ $name }}}
  ports:
    - {name: {{ include "shardraft.scheme" . }}, port: 7480}
{{- range until (int $hosts.replicas) }}
---
# The advertised address of one pod. Unlike the pod's own address, it survives a restart, so DNS caches do no harm.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ add1 . }}
  {{- include "shardraft.objectLabels" (list $ "host") | nindent 2 }}
spec:
  # Hosts must find each other before any of them can become ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ add1 . }}}
  ports:
    {{- range until $ports }}
    - {name: process-{{ . }}, port: {{ add 7400 . }}}
    {{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "shardraft.objectLabels" (list $ "host") | nindent 2 }}
spec:
  maxUnavailable: 1
  # The last surviving host is not ready. AlwaysAllow would let a drain evict it.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "shardraft.objectLabels" (list $ "host") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $hosts.replicas }}
  # The ordinal is the host id, and ids start at 1.
  ordinals: {start: 1}
  # With OrderedReady, one pod that is down or has lost its volume would keep the later pods from starting.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  {{- if eq $hosts.updateStrategy "OnDelete" }}
  # RollingUpdate ignores the disruption budget, and would delete a healthy pod while another is down. To apply a
  # changed template, evict the pods as docs/deploy/kubernetes.md shows.
  updateStrategy: {type: OnDelete}
  {{- else }}
  # Without the partition, a pod that is deleted during an update would return with the former template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  {{- end }}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    {{- include "shardraft.podTemplate" (list (include "shardraft.defaultHostPod" .) $hosts.podTemplate) | nindent 4 }}
  volumeClaimTemplates:
    # The API server adds the version and the kind. Without them here, Argo CD can stay out of sync.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $hosts.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $hosts.storage }}}

{{- define "shardraft.defaultHostPod" -}}
{{- $name := include "shardraft.store" . }}
{{- $hosts := .Values.hosts }}
{{- $hasFiles := or .Values.settings .Values.restoring }}
{{- $secrets := dict "host" "hosts" "gateway" "gateway" }}
{{- $certificate := "host" }}
{{- if .Values.plainManifest }}
{{- /* Its users have a Secret for each host. */}}
{{- $secrets = dict "host-1" "host-1" "host-2" "host-2" "host-3" "host-3" "gateway" "gateway" }}
{{- $certificate = "host-$(ORDINAL)" }}
{{- end -}}
metadata:
  {{- include "shardraft.podLabels" (list . "host" $name) | nindent 2 }}
  {{- include "shardraft.annotations" . | nindent 2 }}
spec:
  terminationGracePeriodSeconds: 75  # This includes the longest --http-drain.
  {{- include "shardraft.pod" . | nindent 2 }}
  {{- include "shardraft.nodes" $hosts | nindent 2 }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app: {{ $name }}}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {app: {{ $name }}}
  containers:
    - name: host
      {{- include "shardraft.container" . | nindent 6 }}
      {{- if .Values.restoring }}
      command: [sh, -c, {{ include "shardraft.idle" . | quote }}]
      {{- else }}
      args:
        - host
        - --id=$(ORDINAL)
        - --advertise={{ $name }}-$(ORDINAL).$(NAMESPACE).svc:7400
        {{- range until (int .Values.founders) }}
        - --peer={{ add1 . }}={{ $name }}-{{ add1 . }}.$(NAMESPACE).svc:7400
        {{- end }}
        - --rejoin-if-empty
        {{- include "shardraft.options" (list . $certificate) | nindent 8 }}
      {{- include "shardraft.probes" (list . "/readyz?strict=true") | nindent 6 }}
      {{- end }}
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
        - {name: SHARDRAFT_HOST_PROCESSES, value: {{ quote $hosts.processes }}}
        # At least one shard per planned host. Do not change this after the first start.
        - {name: SHARDRAFT_HOST_SHARDS, value: {{ quote .Values.shards }}}
        {{- if .Values.plainManifest }}
        # Set to "true" once the cluster has started, so that the loss of all volumes never founds an empty one.
        - {name: SHARDRAFT_HOST_NO_BOOTSTRAP, value: "false"}
        {{- else }}
        - {name: SHARDRAFT_HOST_PARTITIONING, value: {{ .Values.partitioning }}}
        {{- end }}
        {{- if ne .Values.tls.mode "none" }}
        # For commands under kubectl exec.
        - {name: SHARDRAFT_CERTIFICATES, value: /etc/shardraft/gateway}
        {{- end }}
        {{- include "shardraft.variables" (list . (print $name "-http") "SHARDRAFT_HOST_" $hosts.env) | nindent 8 }}
      resources:
        {{- toYaml $hosts.resources | nindent 8 }}
      volumeMounts:
        {{- include "shardraft.mounts" (list . $secrets) | nindent 8 }}
        {{- if $hasFiles }}
        - {name: files, mountPath: /etc/shardraft/files, readOnly: true}
        {{- end }}
  volumes:
    {{- include "shardraft.volumes" (list . $secrets) | nindent 4 }}
    {{- if $hasFiles }}
    - name: files
      configMap:
        name: {{ $name }}
        # Listing the files keeps restore.sh out of a pod whose host still runs.
        items:
          - {key: settings.toml, path: settings.toml}
          {{- if .Values.restoring }}
          - {key: restore.sh, path: restore.sh}
          {{- end }}
    {{- end }}
{{- end }}
