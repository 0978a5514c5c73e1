{{- $name := include "lockring.fullname" . }}
{{- $labels := include "lockring.labels" (list . "admin") }}
{{- if eq $name (toString .Values.existingSecret) }}
{{- fail (printf "The chart stores its CA in the Secret %s. Set `existingSecret` to a different name." $name) }}
{{- end }}
{{- $generated := list }}
{{- range $key, $token := include "lockring.tokens" . | fromJson }}
{{- if not (or $token.sha256 $token.certificate) }}{{ $generated = append $generated $key }}{{ end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-admin
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-admin
rules:
  # These two rules cannot be restricted with `resourceNames`.
  - { apiGroups: [""], resources: [configmaps, secrets, persistentvolumeclaims, pods], verbs: [create] }
  - { apiGroups: [""], resources: [persistentvolumeclaims, pods], verbs: [get, list, watch] }
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}, {{ $name }}-tls, {{ $name }}-cache-tls, {{ $name }}-tokens]
    verbs: [get, patch]
  {{- with .Values.existingSecret }}
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get] }
  {{- end }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-created]
    verbs: [get, list, watch, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: [{{ range list 1 2 3 4 5 }}data-{{ $name }}-{{ . }}, {{ end }}]
    verbs: [delete]
  - apiGroups: [""]
    resources: [pods, pods/log]
    resourceNames: [{{ $name }}-check, {{ $name }}-rehearse, {{ $name }}-restore, {{ $name }}-recover]
    verbs: [get, delete]
  - { apiGroups: [""], resources: [pods/attach], resourceNames: [{{ $name }}-check], verbs: [get, create] }
  - apiGroups: [""]
    resources: [pods]
    resourceNames: [{{ range list 1 2 3 4 5 }}{{ $name }}-{{ . }}, {{ end }}]
    verbs: [delete]
  - apiGroups: [apps]
    resources: [statefulsets, statefulsets/scale]
    resourceNames: [{{ $name }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-admin
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-admin }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-admin, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-admin
spec:
  strategy: { type: Recreate }
  selector: { matchLabels: {{ $labels }} }
  template:
    metadata:
      {{- $files := include (print .Template.BasePath "/admin-files.yaml") . | sha256sum }}
      {{- $nodes := include (print .Template.BasePath "/nodes.yaml") . | sha256sum }}
      {{- include "lockring.podMetadata" (list . "admin" (dict "checksum/files" $files "checksum/nodes" $nodes)) | nindent 6 }}
    spec:
      {{- include "lockring.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-admin
      containers:
        - name: admin
          {{- include "lockring.container" . | nindent 10 }}
          command: [admin, run]
          env:
            - { name: PATH, value: "/opt/lockring:/usr/local/bin:/usr/bin:/bin" }
            - { name: HOME, value: /tmp }
            - { name: NAME, value: {{ quote $name }} }
            - { name: NAMESPACE, value: {{ quote .Release.Namespace }} }
            - { name: NODES, value: {{ quote .Values.nodes }} }
            - name: NODE_SELECTOR
              value: app.kubernetes.io/name={{ .Chart.Name }},app.kubernetes.io/instance={{ .Release.Name }},app.kubernetes.io/component=node
            - { name: TOKENS, value: {{ join " " $generated | quote }} }
            - { name: EXISTING_SECRET, value: {{ default "" .Values.existingSecret | quote }} }
            - name: CERTIFICATE_NAMES
              value: "{{ if not .Values.tls.issuerRef }}{{ include "lockring.certificateNames" . }}{{ end }}"
            - name: CACHE_CERTIFICATE_NAMES
              value: "{{ if not .Values.tls.issuerRef }}{{ include "lockring.cacheCertificateNames" . }}{{ end }}"
            # Address the nodes directly, because the client Service has no endpoints while there is
            # no leader.
            - { name: LOCKRING_ENDPOINTS, value: {{ include "lockring.endpoints" . | quote }} }
            - { name: LOCKRING_CACERT, value: /tmp/ca.crt }
            - { name: LOCKRING_TOKEN_FILE, value: /tmp/token }
          # This probe makes `helm --wait` block until the cluster is initialized, has the requested
          # number of nodes, and runs the current pod template.
          readinessProbe:
            exec: { command: [test, -e, /tmp/ready] }
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson .Values.admin.resources }}
          volumeMounts:
            - { name: files, mountPath: /opt/lockring, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: files, configMap: { name: {{ $name }}-admin, defaultMode: 0555 } }
        - { name: tmp, emptyDir: { medium: Memory } }
