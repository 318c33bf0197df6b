{{- if and .Values.cluster.enabled (not .Values.loginKeySecret) }}
{{- $name := printf "%s-login-key" (include "sluice.name" .) }}
# An upgrade keeps the key.
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
data:
  key: {{ if $existing }}{{ $existing.data.key }}{{ else }}{{ randAlphaNum 48 | b64enc }}{{ end }}
{{- end }}
