# A three-node cluster without authentication, for Kubernetes 1.28 or newer. See docs/operations/deployment.md.
#   kubectl create secret generic sealog --from-literal=cluster-secret=$(openssl rand -hex 32)
#   kubectl apply -f deploy/kubernetes/sealog.yaml
---
# Gives each pod a DNS name. Nodes become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: sealog-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: sealog}
  ports:
    - {name: kafka, port: 9092}
    - {name: peer, port: 9192}
    - {name: peer-udp, port: 9192, protocol: UDP}
    - {name: admin, port: 9644}
---
# The bootstrap address for clients: sealog:9092.
apiVersion: v1
kind: Service
metadata:
  name: sealog
spec:
  selector: {app.kubernetes.io/name: sealog}
  ports:
    - {name: kafka, port: 9092}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sealog
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: sealog}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sealog
spec:
  serviceName: sealog-nodes
  replicas: 3
  # A new cluster forms only when all its nodes run.
  podManagementPolicy: Parallel
  # Gives a restarted node time to catch up before a rolling update stops the next one.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: sealog}
  template:
    metadata:
      labels: {app.kubernetes.io/name: sealog}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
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
                matchLabels: {app.kubernetes.io/name: sealog}
      containers:
        - name: sealog
          # Build deploy/container/Containerfile, push the image to your registry, and name it here.
          image: registry.example.com/sealog:0.1.0
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: DOMAIN
              value: sealog-nodes.$(NAMESPACE).svc.cluster.local
            - name: SEALOG_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: SEALOG_ADVERTISED_LISTENER
              value: $(POD_NAME).$(DOMAIN):9092
            - name: SEALOG_PEERS
              value: 0@sealog-0.$(DOMAIN):9192,1@sealog-1.$(DOMAIN):9192,2@sealog-2.$(DOMAIN):9192
            - name: SEALOG_CLUSTER_SECRET_FILE
              value: /etc/sealog/cluster-secret
            - name: SEALOG_LOGGING_FORMAT
              value: json
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: peer, containerPort: 9192}
            - {name: peer-udp, containerPort: 9192, protocol: UDP}
            - {name: admin, containerPort: 9644}
          # Allows ten minutes for log recovery.
          startupProbe:
            httpGet: {path: /health/live, port: admin}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /health/live, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: admin}
            periodSeconds: 5
            timeoutSeconds: 5
          # There is no CPU limit, because throttling delays heartbeats and causes elections.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/sealog}
            - {name: secret, mountPath: /etc/sealog, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: sealog}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
