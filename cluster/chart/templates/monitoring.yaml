{{- $name := include "lockring.fullname" . }}
{{- if .Values.monitoring.enabled }}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector: { matchLabels: {{ include "lockring.labels" (list . "node") }} }
  endpoints:
    - port: api
      scheme: https
      tlsConfig:
        serverName: {{ $name }}
        ca: { secret: { name: {{ $name }}-tls, key: ca.crt } }
      authorization:
        credentials: { name: {{ include "lockring.tokenSecret" . }}, key: prometheus }
      relabelings:
        - { targetLabel: job, replacement: lockring }
        - { targetLabel: release, replacement: {{ quote $job }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  {{- .Files.Get "alerts.yaml" | replace `{job="lockring"}` (printf `{job="lockring",release=%q}` $job) | trim | nindent 2 }}
    {{- if .Values.backups.enabled }}
    {{- $backup := printf `{namespace=%q,cronjob="%s-backup"}` .Release.Namespace $name }}
    - name: lockring-backups
      rules:
        - alert: LockringBackupIsOld
          expr: >-
            time() - max(kube_cronjob_status_last_successful_time{{ $backup }} or kube_cronjob_created{{ $backup }})
            > {{ .Values.monitoring.backupAgeHoursMax }} * 3600
          annotations:
            summary: No backup of {{ $job }} has succeeded for {{ .Values.monitoring.backupAgeHoursMax }} hours
            action: Read the log of the last job of the CronJob {{ $name }}-backup.
            runbook_url: https://lockring.github.io/lockring/docs/operations/alerts.html#lockringbackupisold
    {{- end }}
{{- end }}
