{{- $name := include "lockring.fullname" . }}
{{- if .Values.cache.nodes }}
{{- $labels := include "lockring.labels" (list . "cache") }}
{{- $hasTls := include "lockring.cacheCertificateNames" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-cache
  {{- include "lockring.serviceMetadata" (list $ "cache") | nindent 2 }}
spec:
  selector: {{ $labels }}
  ports:
    - { name: redis, port: 6379 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-cache
spec:
  replicas: {{ .Values.cache.nodes }}
  # Start a new node before draining an old one, so that its keys can be migrated; see
  # docs/cache/behavior.md.
  strategy: { rollingUpdate: { maxSurge: 1, maxUnavailable: 0 } }
  selector: { matchLabels: {{ $labels }} }
  template:
    metadata:
      {{- include "lockring.podMetadata" (list . "cache" dict) | nindent 6 }}
    spec:
      {{- include "lockring.pod" . | nindent 6 }}
      {{- include "lockring.spread" (list . "cache") | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ .Values.cache.terminationGracePeriodSeconds }}
      containers:
        - name: cache
          {{- include "lockring.container" . | nindent 10 }}
          args:
            - cache
            - --listen=0.0.0.0:6379
            - --metrics=0.0.0.0:9121
            - --announce=$(ADDRESS)
            - --memory={{ .Values.cache.memory }}
            {{- if $hasTls }}
            - --tls-certificate=/etc/lockring-cache/tls.crt
            - --tls-key=/etc/lockring-cache/tls.key
            - --tls-ca=/etc/lockring-cache/ca.crt
            - --tls-name={{ $name }}-cache
            {{- end }}
          env:
            {{- include "lockring.clientEnv" . | nindent 12 }}
            - { name: ADDRESS, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - name: LOCKRING_CACHE_PASSWORD
              valueFrom: { secretKeyRef: { name: {{ include "lockring.secret" . }}, key: cache-password } }
          ports:
            - { name: redis, containerPort: 6379 }
            - { name: metrics, containerPort: 9121 }
          # A cache node responds only after it has connected to the lock cluster.
          startupProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 1
            failureThreshold: 600
          # A hung cache node can keep renewing its session, so it needs a liveness probe. The
          # timeout is long so that a node that is merely overloaded is not restarted.
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            timeoutSeconds: 30
            periodSeconds: 30
            terminationGracePeriodSeconds: 10
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
          lifecycle:
            preStop: { exec: { command: [sleep, "5"] } }
          resources: {{ toJson .Values.cache.resources }}
          volumeMounts:
            - { name: client, mountPath: /etc/lockring, readOnly: true }
            {{- if $hasTls }}
            - { name: tls, mountPath: /etc/lockring-cache, readOnly: true }
            {{- end }}
      volumes:
        {{- if $hasTls }}
        - { name: tls, secret: { secretName: {{ $name }}-cache-tls } }
        {{- end }}
        - {{ include "lockring.clientVolume" (list . "cache") | indent 10 | trim }}
{{- end }}
