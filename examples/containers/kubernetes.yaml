# Three nodes with a volume each, and a service for your application. See docs/containers.md.
#
#   kubectl create secret generic raft --from-literal=secret=$(openssl rand -hex 32)
#   kubectl apply -f kubernetes.yaml
#   kubectl exec raft-0 -- raft doctor
apiVersion: v1
kind: Service
metadata:
  name: raft
  labels: {app: raft}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the nodes must find each other before they are ready
  selector: {app: raft}
  ports:
    - {name: raft, port: 7000}
---
apiVersion: v1
kind: Service
metadata:
  name: raft-clients
  labels: {app: raft}
spec:
  selector: {app: raft}  # only ready pods get connections
  ports:
    - {name: clients, port: 7100}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raft}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft
  labels: {app: raft}
spec:
  serviceName: raft
  replicas: 3
  podManagementPolicy: Parallel  # no pod is ready before all three have started
  selector:
    matchLabels: {app: raft}
  template:
    metadata:
      labels: {app: raft}
    spec:
      terminationGracePeriodSeconds: 360  # a node may have to hand a large state over
      enableServiceLinks: false  # they would add variables that begin with RAFT_
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # the data stays the node's alone
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:  # two nodes on one machine would be lost together
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raft}
      containers:
        - name: node
          image: shop:3f2c1ab09d44  # the name in your registry, with your commit
          env:
            - {name: RAFT_APP, value: "shop:Shop"}
            - name: HOST
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: FOLDER, value: "/var/lib/raft/data/$(HOST)"}
            - name: MEMBERS
              value: raft-0=raft-0.raft:7000,raft-1=raft-1.raft:7000,raft-2=raft-2.raft:7000
            - {name: SECRET_FILE, value: /etc/raft/secret}
            - {name: RAFT_CLIENTS, value: "[::]:7100"}
          ports:
            - {name: raft, containerPort: 7000}
            - {name: clients, containerPort: 7100}
            - {name: health, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 5
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 2560Mi}  # for 1 GiB of shared data
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raft}
            - {name: secret, mountPath: /etc/raft, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: secret
          secret: {secretName: raft, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
