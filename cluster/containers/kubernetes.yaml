apiVersion: v1
kind: ServiceAccount # the nodes' identity, to which you can attach a cloud role
metadata:
  name: crowd
  labels: { app: crowd }
---
apiVersion: v1
kind: Service
metadata:
  name: crowd
  labels: { app: crowd }
spec: # headless Service: gives each node a stable DNS name
  clusterIP: None
  publishNotReadyAddresses: true # a node becomes ready only after it reaches its peers
  selector: { app: crowd }
  ports:
    - { name: peers, port: 2105 }
    - { name: admin, port: 2106 }
---
apiVersion: v1
kind: Service
metadata:
  name: crowd-producers
  labels: { app: crowd }
spec: # the ingestion endpoint: routes producers to any ready node
  selector: { app: crowd }
  ports:
    - { name: http, port: 80, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: crowd
spec: # keep a quorum of two out of three nodes
  maxUnavailable: 1
  selector: { matchLabels: { app: crowd } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: crowd
  labels: { app: crowd }
spec:
  serviceName: crowd
  replicas: 3
  minReadySeconds: 15 # a rolling update continues only if the restarted node stays ready
  podManagementPolicy: Parallel # one node alone is never ready, so pods must start together
  selector: { matchLabels: { app: crowd } }
  template:
    metadata:
      labels: { app: crowd }
    spec:
      serviceAccountName: crowd
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      affinity: # replicas must be on different machines
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: crowd } }
      securityContext:
        runAsNonRoot: true
        runAsUser: 2104
        runAsGroup: 2104
        fsGroup: 2104
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: crowd
          image: crowd
          command: [member] # crowd run, with the node's name taken from the pod's
          envFrom: # for "env:NAME" and ${NAME}
            - secretRef: { name: crowd-environment, optional: true }
          ports:
            - { name: http, containerPort: 2104 }
            - { name: peers, containerPort: 2105 }
            - { name: admin, containerPort: 2106 }
          startupProbe: # a node reads its whole log at startup
            httpGet: { path: /livez, port: admin }
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle: # wait until the Service stops routing to this pod
            preStop: { exec: { command: [sleep, "5"] } }
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/crowd }
            - { name: node, mountPath: /etc/crowd }
            - { name: peers, mountPath: /etc/crowd-peers }
            - { name: secrets, mountPath: /etc/crowd-secrets }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: node
          configMap: { name: crowd }
        - name: peers
          secret: { secretName: crowd-peers, defaultMode: 0440 }
        - name: secrets # for "file:/etc/crowd-secrets/NAME"
          secret: { secretName: crowd-secrets, defaultMode: 0440, optional: true }
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 50Gi } }
