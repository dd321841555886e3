{{- /*
A release that is always upgraded with `--reuse-values` keeps the defaults of the chart that installed it, however
old that is. Helm renders the files in reverse order of their names, so this one comes first.
*/ -}}
{{- if not (and .Values.failover .Values.nfs (hasKey .Values.nfs "enabled") (hasKey .Values.nfs "networkPolicy")) }}
{{- fail "the values lack the defaults of failover and nfs: upgrade with --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
