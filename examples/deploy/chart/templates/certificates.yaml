{{- if eq .Values.tls.mode "certManager" }}
{{- $_ := required "tls.mode=certManager needs tls.issuerRef.name, the name of a CA issuer" .Values.tls.issuerRef.name }}
{{- $name := .Release.Name }}
{{- range $suffix, $role := dict "hosts" "host/any" "learners" "learner/any" "gateway" "write" "admin" "admin" "client" "write" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $suffix }}
spec:
  secretName: {{ $name }}-{{ $suffix }}
  commonName: {{ $name }}-{{ $suffix }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth{{ if has $suffix (list "hosts" "learners" "gateway") }}, server auth{{ end }}]
  uris: ["shardraft://{{ $name }}/{{ $role }}"]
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
