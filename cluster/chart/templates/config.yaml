{{- $name := include "lockring.fullname" . }}
{{- $settings := .Values.settings }}
{{- $fixed := omit (default dict $settings.cluster) "election_ms" "auto_replace" | toJson }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- if ne $fixed (dig "metadata" "annotations" "lockring/fixed" $fixed $installed) }}
{{- fail "An upgrade cannot change `settings.cluster` (except `election_ms` and `auto_replace`), because nodes with different values reject each other. Run `helm uninstall`, wait for the pods to stop, and install the chart again. The data is retained." }}
{{- end }}
{{- /* Reject invalid settings before they reach the ConfigMap, because pods with the old template
       also read these files when their node restarts. */}}
{{- $connections := dig "limits" "connections_max" 16384 $settings | int }}
{{- if gt (dig "limits" "connections_per_address_max" 1 $settings | int) $connections }}
{{- fail (printf "`connections_per_address_max` must be at most `connections_max` (%d)." $connections) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations: { lockring/fixed: {{ quote $fixed }} }
data:
{{- range $id := list 1 2 3 4 5 }}
  node-{{ $id }}.toml: |
    [cluster]
    id = "{{ $name }}"
    members = [
    {{- range untilStep 1 (int (add1 (max $id $.Values.nodes))) 1 }}
    {{- $host := include "lockring.host" (list $ .) }}
        { id = {{ . }}, api = "https://{{ $host }}:7420", peer = "{{ $host }}:7421" },
    {{- end }}
    ]
    {{- include "lockring.toml" $settings.cluster | indent 4 }}
    [node]
    id = {{ $id }}
    leader_priority = {{ index (concat $.Values.leaderPriority (list 0 0 0 0 0)) (sub $id 1) }}
    {{- if $.Values.redis.enabled }}
    redis_listen = "0.0.0.0:7422"
    {{- end }}
    {{- include "lockring.toml" $settings.node | indent 4 }}
    {{- range $section, $values := omit $settings "cluster" "node" }}
    [{{ $section }}]
    {{- include "lockring.toml" $values | indent 4 }}
    {{- end }}
    [tls]
    certificate = "/etc/lockring/tls.crt"
    key = "/etc/lockring/tls.key"
    ca = "/etc/lockring/ca.crt"
    {{- range $key, $token := include "lockring.tokens" $ | fromJson }}
    [[tokens]]
    name = "{{ $key }}"
    {{- if not (or $token.sha256 $token.certificate) }}
    file = "/etc/lockring/{{ $key }}"
    {{- end }}
    {{- include "lockring.toml" (omit $token "rules") | indent 4 }}
    {{- range $token.rules }}
    [[tokens.rules]]
    {{- include "lockring.toml" . | indent 4 }}
    {{- end }}
    {{- end }}
{{- end }}
{{- with .Values.tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
spec:
  secretName: {{ $name }}-tls
  issuerRef: {{ toJson . }}
  dnsNames: {{ include "lockring.certificateNames" $ | splitList "," | toJson }}
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, encoding: PKCS8 }
{{- with include "lockring.cacheCertificateNames" $ }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-cache
spec:
  secretName: {{ $name }}-cache-tls
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  dnsNames: {{ splitList "," . | toJson }}
  usages: [digital signature, server auth]
  privateKey: { algorithm: ECDSA, encoding: PKCS8 }
{{- end }}
{{- end }}
