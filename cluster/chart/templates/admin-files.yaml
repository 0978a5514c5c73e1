{{- /* A one-off task pod for the admin script. Takes (list $ NAME SCRIPT VOLUMES), where VOLUMES
       maps mount paths to claim names. */}}
{{- define "lockring.task" -}}
{{- $root := first . }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "lockring.fullname" $root }}-{{ index . 1 }}
  {{- include "lockring.podMetadata" (list $root "task" dict) | nindent 2 }}
spec:
  {{- include "lockring.pod" $root | nindent 2 }}
  {{- /* Apply the node affinity, because the restore pod determines where node 1's volume is
         provisioned. */}}
  {{- with (default dict $root.Values.affinity).nodeAffinity }}
  affinity: { nodeAffinity: {{ toJson . }} }
  {{- end }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: task
      {{- include "lockring.container" $root | nindent 6 }}
      command: [sh, -ec, {{ index . 2 | toJson }}, -, "@ARGUMENT@"]
      stdin: true
      stdinOnce: true
      resources: {{ toJson $root.Values.resources }}
      volumeMounts:
        - { name: config, mountPath: /etc/lockring, readOnly: true }
        - { name: tmp, mountPath: /tmp }
        {{- range $path, $_ := last . }}
        - { name: {{ base $path }}, mountPath: {{ $path }} }
        {{- end }}
  volumes:
    - {{ include "lockring.configVolume" $root | indent 6 | trim }}
    - { name: tmp, emptyDir: {} }
    {{- range $path, $claim := last . }}
    - { name: {{ base $path }}, persistentVolumeClaim: { claimName: {{ quote $claim }} } }
    {{- end }}
{{- end }}

{{- /* The script of the check pod. It reads a backup from standard input or lists the existing
       backups, verifies one with a trial restore, and prints its name. */}}
{{- define "lockring.check" -}}
cd /backups
if [ "$1" = - ]; then
    # Drain the input on failure, because unread input would block kubectl.
    cat >upload || { cat >/dev/null; exit 1; }
    set upload
else
    echo Backups: *.backup
fi
backup=${1:-$(ls *.backup | tail -n 1)}
lockring restore "$backup" --trial --data-dir /tmp/trial --cluster-id trial --id 1 \
    --member 1=http://127.0.0.1:1,127.0.0.1:2 --insecure @AHEAD@
echo "$backup"
{{- end }}

{{- $name := include "lockring.fullname" . }}
{{- $backups := print $name "-backups" }}
{{- $data := printf "data-%s-" $name }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-admin
data:
  admin: |
    {{- .Files.Get "admin" | nindent 4 }}
  recover.yaml: |
    {{- $volumes := dict "/var/lib/lockring" (print $data "@ARGUMENT@") }}
    {{- /* The first `recover`, without --yes, changes nothing. It serves to detect missing Raft log
           files, which abort the recovery unless --incomplete is given. */}}
    {{- $recover := `found=$(lockring recover 2>&1 </dev/null || true); case "@OPTION@:$found" in :*warning:*missing*) echo "$found" | grep '^warning:'; exit 1 ;; esac; lockring recover --yes @AHEAD@` }}
    {{- include "lockring.task" (list . "recover" $recover $volumes) | indent 4 }}
{{- if .Values.backups.enabled }}
  check.yaml: |
    {{- $volumes = dict "/backups" $backups }}
    {{- include "lockring.task" (list . "check" (include "lockring.check" .) $volumes) | indent 4 }}
  rehearse.yaml: |
    {{- $script := `lockring restore "/backups/$1" --config /etc/lockring/node-1.toml @AHEAD@` }}
    {{- include "lockring.task" (list . "rehearse" (print $script " --data-dir /tmp/data >/dev/null") $volumes) | indent 4 }}
  restore.yaml: |
    {{- $volumes = dict "/backups" $backups "/var/lib/lockring" (print $data 1) }}
    {{- include "lockring.task" (list . "restore" $script $volumes) | indent 4 }}
  data.yaml: |
    apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: { name: {{ $data }}1, labels: {{ include "lockring.labels" (list . "node") }} }
    spec:
      {{- include "lockring.claim" .Values.storage | nindent 6 }}
  backups.yaml: |
    apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: { name: {{ $backups }} }
    spec:
      {{- include "lockring.claim" .Values.backups.storage | nindent 6 }}
{{- end }}
