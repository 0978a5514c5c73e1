{{- $name := include "lockring.fullname" . }}
{{- if .Values.backups.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
spec:
  schedule: {{ quote .Values.backups.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # Without this, a backup that hangs would prevent all later ones.
      activeDeadlineSeconds: 1800
      template:
        metadata:
          {{- include "lockring.podMetadata" (list . "backup" dict) | nindent 10 }}
        spec:
          {{- include "lockring.pod" . | nindent 10 }}
          {{- /* The pod of a restore needs this volume beside that of a node. */}}
          {{- with (default dict .Values.affinity).nodeAffinity }}
          affinity: { nodeAffinity: {{ toJson . }} }
          {{- end }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "lockring.container" . | nindent 14 }}
              workingDir: /backups
              command:
                - sh
                - -ec
                - |
                  lockring backup --output "$(date --utc +%Y-%m-%dT%H%M%SZ).backup"
                  # At most two, so that an upgrade that forgets `keep` leaves time for a rollback.
                  rm -fv *.part $(ls *.backup | head -n -{{ .Values.backups.keep }} | head -n 2)
              env:
                {{- include "lockring.clientEnv" . | nindent 16 }}
              resources: {{ toJson .Values.admin.resources }}
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: client, mountPath: /etc/lockring, readOnly: true }
          volumes:
            - { name: backups, persistentVolumeClaim: { claimName: {{ $name }}-backups } }
            - {{ include "lockring.clientVolume" (list . "operator") | indent 14 | trim }}
{{- end }}
