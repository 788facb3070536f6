{{- /*
Whether the release being rendered contains a copy of this chart at a path. Takes the root and that copy's .Template.BasePath.
A dependency cannot list the other dependencies, but it can execute their files, because all charts share their templates.
An empty block does not replace an existing template, so it gives this file's last line if the copy exists, and otherwise nothing.
Keep this file's name: the other copy may have another version.
*/}}
{{- define "shardraft.isPresent" }}
{{- tpl (printf "{{ block %q . }}{{ end }}" (print (last .) "/_presence.tpl")) (first .) }}
{{- end -}}
true
