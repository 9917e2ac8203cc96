# A cluster of three nodes, for Kubernetes 1.27 or later. Build and push the image (see Dockerfile), and set `image` below.
# The nodes authenticate each other with one shared certificate. Replace `default` in it if you use another namespace:
#
#   openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -keyout tls.key -out tls.crt \
#     -subj /CN=headwater -addext basicConstraints=CA:FALSE \
#     -addext 'subjectAltName=DNS:headwater.default.svc,DNS:*.headwater.default.svc'
#   kubectl create secret tls headwater-cluster --cert tls.crt --key tls.key
#   kubectl apply --filename statefulset.yaml
#
# Clients connect to headwater.default.svc:9092, WITHOUT TLS or authentication, and have full access. The NetworkPolicy admits
# only the pods of this namespace that have the label `headwater-client: "true"`. If your network plugin does not enforce
# policies, or not all clients are trusted, replace --allow-insecure with --tls-cert, --tls-key and --sasl.
#
# To scale up, raise `replicas`. Scaling never deletes a volume, so you can scale to zero and back to the same number.
#
# To shrink the cluster for good, remove one pod at a time, the one with the highest number. It must leave the cluster first,
# which moves its records to the others. A node that has left cannot use its volume again. From five pods to four:
#
#   kubectl exec headwater-0 -- headwater cluster leave headwater-4 --yes &&
#     kubectl scale statefulset headwater --replicas 4 &&
#     kubectl delete pvc data-headwater-4
#
# A pod that returns with such a volume does not become ready. Delete its claim and the pod, and it joins as a new member.

apiVersion: v1
kind: Service
metadata:
  name: headwater
spec:
  clusterIP: None
  # The nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {app: headwater}
  ports:
    - {name: kafka, port: 9092}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: headwater
spec:
  podSelector:
    matchLabels: {app: headwater}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: headwater}
    - from:
        - podSelector:
            matchLabels: {headwater-client: "true"}
      ports:
        - {port: kafka}
    # The metrics, for a Prometheus in any namespace. They show the names of topics and groups.
    - from:
        - namespaceSelector: {}
      ports:
        - {port: observe}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: headwater
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: headwater}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: headwater
spec:
  serviceName: headwater
  replicas: 3
  # With OrderedReady, use /ready?ordered as the readiness probe. Otherwise the first pod waits forever for a quorum.
  podManagementPolicy: Parallel
  # With Delete, scaling to zero would delete every record.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector:
    matchLabels: {app: headwater}
  template:
    metadata:
      labels: {app: headwater}
    spec:
      # Longer than --stop-within.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # One pod per machine. Remove this to try the manifest on a single machine.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: headwater}
      containers:
        - name: headwater
          image: registry.example/headwater
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: SERVICE, value: headwater.$(NAMESPACE).svc}
          args:
            - serve
            - --dir=/var/lib/headwater
            - --stop-within=30
            - --listen=0.0.0.0:9092
            - --allow-insecure # for --listen; remove it when you add TLS and SASL
            - --advertised=$(POD).$(SERVICE):9092
            - --observe=0.0.0.0:9090
            - --observe-insecure # the probes come from outside the pod
            - --node=$(POD)
            - --cluster=$(POD).$(SERVICE):7400
            - --cluster-listen=0.0.0.0:7400
            - --seeds=$(SERVICE):7400
            - --bootstrap-expect=3 # stays 3 when you scale
            - --cluster-cert=/etc/headwater/tls.crt
            - --cluster-key=/etc/headwater/tls.key
            - --cluster-ca=/etc/headwater/tls.crt
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: cluster, containerPort: 7400}
            - {name: observe, containerPort: 9090}
          # The port opens once the node has recovered its log. This allows 30 minutes for that.
          startupProbe:
            httpGet: {path: /live, port: observe}
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /live, port: observe}
            timeoutSeconds: 5
          # Succeeds once the node's replicas are in sync and vote, so a rollout keeps the quorum.
          readinessProbe:
            httpGet: {path: /ready, port: observe}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/headwater}
            - {name: certificate, mountPath: /etc/headwater, readOnly: true}
      volumes:
        - {name: certificate, secret: {secretName: headwater-cluster}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
