{{/* A pod template with the user's additions. Takes the chart's template as text, and a value podTemplate. */}}
{{- define "shardraft.podTemplate" -}}
{{- if last . }}
{{- $template := fromYaml (first .) }}
{{- with $template.Error }}{{ fail . }}{{ end }}
{{- include "shardraft.merge" (list $template (last .)) }}
{{- toYaml $template }}
{{- else }}
{{- /* Parsing would drop the comments, which statefulset.yaml keeps. */}}
{{- first . }}
{{- end }}
{{- end }}

{{/*
Merges the second map into the first, in place. Helm's own functions replace lists, so a user's volume or affinity
rule would remove those of the chart.
*/}}
{{- define "shardraft.merge" -}}
{{- $target := first . }}
{{- range $key, $given := last . }}
  {{- $own := get $target $key }}
  {{- if kindIs "invalid" $given }}
    {{- /* A null removes nothing, because Helm drops some nulls before the chart sees them. */}}
  {{- else if not (or (kindIs "map" $own) (kindIs "slice" $own)) }}
    {{- $_ := set $target $key $given }}
  {{- else if ne (kindOf $own) (kindOf $given) }}
    {{- fail (printf "%s in a podTemplate must be a %s" $key (kindIs "map" $own | ternary "map" "list")) }}
  {{- else if kindIs "map" $own }}
    {{- include "shardraft.merge" (list $own $given) }}
  {{- else }}
    {{- include "shardraft.mergeList" (list $target $key $given) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes a map, the key of a list in it, and the user's items. The order stays, because variables refer to earlier ones. */}}
{{- define "shardraft.mergeList" -}}
{{- $target := first . }}{{ $key := index . 1 }}{{ $added := last . }}{{ $items := list }}
{{- $id := eq $key "volumeMounts" | ternary "mountPath" "name" }}
{{- range $item := get $target $key }}
  {{- range $given := $added }}
    {{- if and (kindIs "map" $item) (kindIs "map" $given) (hasKey $item $id) (eq (get $item $id) (get $given $id)) }}
      {{- $added = without $added $given }}
      {{- if eq $key "containers" }}
        {{- include "shardraft.merge" (list $item $given) }}
      {{- else }}
        {{- /* A merged variable or volume would have two sources. */}}
        {{- $item = $given }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $items = append $items $item }}
{{- end }}
{{- $_ := set $target $key (concat $items $added) }}
{{- end }}
