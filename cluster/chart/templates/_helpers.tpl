{{/* The name of the cluster, which is also the prefix of all object names. */}}
{{- define "lockring.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride }}
{{- $name = ternary .Release.Name (print .Release.Name "-" $name) (contains $name .Release.Name) }}
{{- $name = default $name .Values.fullnameOverride }}
{{- /* CronJob names are limited to 52 characters, including the suffix "-backup". */}}
{{- if gt (len $name) 45 }}
{{- fail (printf "The name %s is longer than 45 characters. Set `fullnameOverride` to a shorter name." $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* The labels of a component. Takes (list $ COMPONENT). */}}
{{- define "lockring.labels" -}}
{ app.kubernetes.io/name: {{ (first .).Chart.Name }}, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }} }
{{- end }}

{{/* The labels and annotations of a pod. Takes (list $ COMPONENT ANNOTATIONS). The chart's labels
     take precedence over `podLabels`, because selectors depend on them. */}}
{{- define "lockring.podMetadata" -}}
{{- $values := (first .).Values -}}
labels: {{ merge (include "lockring.labels" (initial .) | fromYaml) (default dict $values.podLabels) | toJson }}
annotations: {{ merge (last .) (default dict $values.podAnnotations) | toJson }}
{{- end }}

{{/* The labels and annotations of a Service. Takes (list $ COMPONENT). */}}
{{- define "lockring.serviceMetadata" -}}
{{- $service := (first .).Values.service -}}
labels: {{ merge (include "lockring.labels" . | fromYaml) (default dict $service.labels) | toJson }}
annotations: {{ toJson (default dict $service.annotations) }}
{{- end }}

{{- define "lockring.secret" -}}
{{ default (include "lockring.fullname" .) .Values.existingSecret }}
{{- end }}

{{- define "lockring.tokenSecret" -}}
{{ default (print (include "lockring.fullname" .) "-tokens") .Values.existingSecret }}
{{- end }}

{{/* A node's host name, which resolves from any namespace. Takes (list $ ID). */}}
{{- define "lockring.host" -}}
{{ include "lockring.fullname" (first .) }}-{{ last . }}.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{- define "lockring.endpoints" -}}
{{- range $id := untilStep 1 (int (add1 .Values.nodes)) 1 -}}
{{ if gt $id 1 }},{{ end }}https://{{ include "lockring.host" (list $ $id) }}:7420
{{- end }}
{{- end }}

{{/* The host names in the certificate. All five possible nodes are included, so that resizing the
     cluster does not require a new certificate. */}}
{{- define "lockring.certificateNames" -}}
{{- $name := include "lockring.fullname" . }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $names := list $name $service (print $service ".svc") (print $service ".svc.cluster.local") }}
{{- range list 1 2 3 4 5 }}
{{- $names = append $names (include "lockring.host" (list $ .)) }}
{{- end }}
{{- concat $names .Values.tls.extraNames | join "," }}
{{- end }}

{{/* The host names in the certificate of the cache. Empty if there is no cache, or if it does not
     use TLS. `helm upgrade --reuse-values` can leave `cache.tls` unset. */}}
{{- define "lockring.cacheCertificateNames" -}}
{{- if and .Values.cache.nodes (ne (toString .Values.cache.tls) "false") }}
{{- $name := print (include "lockring.fullname" .) "-cache" }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- list $name $service (print $service ".svc") (print $service ".svc.cluster.local") | join "," }}
{{- end }}
{{- end }}

{{/* The access tokens from the values, plus the tokens for Prometheus and the cache nodes. */}}
{{- define "lockring.tokens" -}}
{{- $own := dict }}
{{- if .Values.monitoring.enabled }}
{{- $_ := set $own "prometheus" (dict "permissions" (list "read")) }}
{{- end }}
{{- if .Values.cache.nodes }}
{{- $rule := dict "rings" "cache" "allow" (list "read" "lock") }}
{{- $_ := set $own "cache" (dict "rules" (list $rule)) }}
{{- end }}
{{- merge $own .Values.tokens | toJson }}
{{- end }}

{{- define "lockring.toml" -}}
{{- range $key, $value := . }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{- define "lockring.pod" -}}
# Service links would add variables such as LOCKRING_PORT, which look like lockring settings.
enableServiceLinks: false
{{- $context := default dict .Values.podSecurityContext }}
securityContext: {{ ternary (omit $context "fsGroup") $context (kindIs "bool" $context.fsGroup) | toJson }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ quote .Values.priorityClassName }}
{{- end }}

{{- define "lockring.container" -}}
image: "{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson (default dict .Values.securityContext) }}
{{- end }}

{{/* Spreads a component's pods across zones and hosts where possible. Takes
     (list $ COMPONENT). */}}
{{- define "lockring.spread" -}}
topologySpreadConstraints:
{{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - topologyKey: {{ . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: { matchLabels: {{ include "lockring.labels" $ }} }
{{- end }}
{{- end }}

{{/* A node's configuration, certificates and access tokens. They share one projected volume, which
     Kubernetes updates atomically. */}}
{{- define "lockring.configVolume" -}}
name: config
projected:
  sources:
    - configMap: { name: {{ include "lockring.fullname" . }} }
    - secret: { name: {{ include "lockring.fullname" . }}-tls }
    - secret: { name: {{ include "lockring.tokenSecret" . }} }
{{- end }}

{{/* A client's CA certificate and access token. Takes (list $ TOKEN). */}}
{{- define "lockring.clientVolume" -}}
name: client
projected:
  sources:
    - secret: { name: {{ include "lockring.fullname" (first .) }}-tls, items: [{ key: ca.crt, path: ca.crt }] }
    - secret: { name: {{ include "lockring.tokenSecret" (first .) }}, items: [{ key: {{ last . }}, path: token }] }
{{- end }}

{{- define "lockring.clientEnv" -}}
- { name: LOCKRING_ENDPOINTS, value: "https://{{ include "lockring.fullname" . }}:7420" }
- { name: LOCKRING_CACERT, value: /etc/lockring/ca.crt }
- { name: LOCKRING_TOKEN_FILE, value: /etc/lockring/token }
{{- end }}

{{- define "lockring.claim" -}}
accessModes: [ReadWriteOnce]
resources: { requests: { storage: {{ .size }} } }
{{- if kindIs "string" .className }}
storageClassName: {{ quote .className }}
{{- end }}
{{- end }}
