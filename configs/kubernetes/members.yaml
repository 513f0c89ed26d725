# Generated from configs/helm/artemis by `make manifests`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: artemis
  labels: {app.kubernetes.io/name: artemis}
spec:
  replicas: 3  # as many as ARTEMIS_PEERS names
  serviceName: artemis-members
  podManagementPolicy: Parallel  # a new cluster forms when all members run
  minReadySeconds: 15  # a new member votes after 10 s; the next pod must not be replaced sooner
  selector:
    matchLabels: {app.kubernetes.io/name: artemis}
  template:
    metadata:
      labels: {app.kubernetes.io/name: artemis}
    spec:
      automountServiceAccountToken: false
      # Time for preStop, to transfer leadership and to finish requests: more than 5 + shutdown_timeout_s + 5.
      terminationGracePeriodSeconds: 30
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: artemis}
      containers:
        - name: artemis
          image: "artemis:0.11.0"
          env:
            - name: ARTEMIS_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: ARTEMIS_PEERS
              value: >-
                artemis-0=artemis-0.artemis-members:9080,
                artemis-1=artemis-1.artemis-members:9080,
                artemis-2=artemis-2.artemis-members:9080
            - {name: ARTEMIS_AUTO_REJOIN, value: "true"}  # a pod that returns with an empty volume copies the state
            - {name: ARTEMIS_RAFT_LISTEN, value: "0.0.0.0:9080"}
            - {name: ARTEMIS_ADVERTISE, value: "http://$(ARTEMIS_NODE_ID).artemis-members.$(NAMESPACE).svc:8080"}
            - {name: ARTEMIS_SECRET_FILE, value: "/etc/artemis/secret"}
            # The members do not start without ARTEMIS_ACCESS. Uncomment both lines; warn requires no tokens.
            # - {name: ARTEMIS_TOKEN_FILE, value: /data/node/admin-token}
            # - {name: ARTEMIS_ACCESS, value: "enforce"}
          ports:
            - {name: http, containerPort: 8080}
            - {name: probes, containerPort: 8081}
            - {name: raft, containerPort: 9080}
          lifecycle:
            preStop:  # keeps serving until every machine has stopped sending new connections here
              exec: {command: [sleep, "5"]}
          startupProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:  # never /readyz: a restart does not bring a quorum back
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/readyz?stale", port: probes}  # without a quorum, DNS and stale reads still work
            periodSeconds: 2
            timeoutSeconds: 2
          # Avoid a CPU limit: a throttled leader loses its leadership.
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /etc/artemis, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: "artemis", defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
