{{- if eq .Values.tls.mode "certManager" }}
{{- $_ := required "tls.mode=certManager needs tls.issuerRef.name, the name of a CA issuer" .Values.tls.issuerRef.name }}
{{- $name := include "shardraft.store" . }}
{{- /* A process accepts only certificates with its own cluster name, which has at most 40 characters. */}}
{{- $cluster := $name }}
{{- $certificate := lookup "cert-manager.io/v1" "Certificate" .Release.Namespace (print $name "-hosts") }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (print $name "-hosts") }}
{{- if $certificate }}
{{- $cluster = (first $certificate.spec.uris | urlParse).host }}
{{- if ne $cluster (.Values.tls.clusterName | default $cluster) }}
{{- fail (printf "tls.clusterName is fixed at installation, because a running host refuses a certificate with another name. Set it to %q" $cluster) }}
{{- end }}
{{- else if $secret }}
{{- /* The Secrets outlast an uninstallation or another tls.mode, and the pods start with them. */}}
{{- $cluster = (dig "metadata" "annotations" "cert-manager.io/uri-sans" "" $secret | urlParse).host | default $name }}
{{- else if ne (.Values.tls.issuerRef.kind | default "Issuer") "Issuer" }}
{{- /* Such an issuer may also serve a store of the same name in another namespace. */}}
{{- $cluster = print $name "." .Release.Namespace }}
{{- if gt (len $cluster) 40 }}{{ $cluster = print (trunc 23 $cluster) "_" (sha256sum $cluster | trunc 16) }}{{ end }}
{{- end }}
{{- $cluster = .Values.tls.clusterName | default $cluster }}
{{- range $suffix, $role := dict "hosts" "host/any" "learners" "learner/any" "gateway" "write" "admin" "admin" "client" "write" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $suffix }}
  {{- include "shardraft.objectLabels" (list $ "certificate") | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $suffix }}
  commonName: {{ $name }}-{{ $suffix }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth{{ if has $suffix (list "hosts" "learners" "gateway") }}, server auth{{ end }}]
  uris: ["shardraft://{{ $cluster }}/{{ $role }}"]
  {{- if eq $suffix "gateway" }}
  ipAddresses: [127.0.0.1]
  dnsNames:
    - localhost
    {{- range $service := list (print $name "-http") (print $name "-learner-http") }}
    - {{ $service }}
    {{- range list "" ".svc" ".svc.cluster.local" }}
    - {{ $service }}.{{ $.Release.Namespace }}{{ . }}
    {{- end }}
    {{- end }}
    {{- range $.Values.tls.dnsNames }}
    - {{ quote . }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
