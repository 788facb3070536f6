{{/*
Fails if the installed certificate has a right that its new grants lack. cert-manager replaces only the Secret, so each
copy of the former certificate would keep that right. Takes the root, the suffix of the Secret, and the new grants.
*/}}
{{- define "shardraft.checkReissue" }}
{{- $root := first . }}{{ $suffix := index . 1 }}{{ $grants := last . }}
{{- $name := print (include "shardraft.store" $root) "-" $suffix }}
{{- /* The Secret outlasts an uninstallation, after which there is no Certificate. */}}
{{- $secret := lookup "v1" "Secret" $root.Release.Namespace $name }}
{{- $issued := dig "metadata" "annotations" "cert-manager.io/uri-sans" "" $secret | splitList "," | compact }}
{{- $uris := lookup "cert-manager.io/v1" "Certificate" $root.Release.Namespace $name | dig "spec" "uris" $issued }}
{{- $ranks := dict "read" 1 "write" 2 "admin" 3 }}
{{- $dropped := list }}
{{- range $uris }}
{{- $role := (urlParse .).path | trimPrefix "/" }}
{{- /* Only the path of a URL is decoded. */}}
{{- $prefix := (urlParse .).query | trimPrefix "prefix=" | print "shardraft://cluster/" | urlParse | dig "path" "" | trimPrefix "/" }}
{{- $isKept := false }}
{{- range $grant := $grants }}
{{- $newRole := splitList ":" $grant | first }}
{{- $newPrefix := trimPrefix $newRole $grant | trimPrefix ":" }}
{{- if and (ge (get $ranks $newRole) (get $ranks $role | int)) (hasPrefix $newPrefix $prefix) }}{{ $isKept = true }}{{ end }}
{{- end }}
{{- if not $isKept }}{{ $dropped = append $dropped (list $role $prefix | compact | join ":") }}{{ end }}
{{- end }}
{{- /* The value names the grants, so that it does not turn off the check in later upgrades that reuse it. */}}
{{- $accepted := get ($root.Values.tls.keepFormer | default dict) $suffix | default list }}
{{- range $grant := $dropped }}
{{- if not (has $grant $accepted) }}
{{- fail (printf "the new certificate %s would lack %s, which every copy of the former one would keep until it expires or is revoked (docs/troubleshooting/revocation.md). To withdraw that right, save the Secret's tls.crt now, and revoke it after the upgrade. To continue, add --set 'tls.keepFormer.%s={%s}'" $name (join ", " $dropped) $suffix (join "," $dropped)) }}
{{- end }}
{{- end }}
{{- end }}
