# Three nodes of the example `words`, as docs/production.md describes them. The name of a pod is the
# name of its node. Replace the image, and create the secret `kontiki` first.
apiVersion: v1
kind: Service
metadata:
  name: kontiki
spec:
  clusterIP: None # the names lead to the addresses of the pods
  publishNotReadyAddresses: true # a pod becomes ready only when it has found the others
  selector: {app: kontiki}
  ports: [{name: kontiki, port: 5565, protocol: UDP}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: kontiki
data:
  cluster.json: |
    {
        "nodes": {
            "kontiki-0": {"host": "kontiki-0.kontiki", "port": 5565},
            "kontiki-1": {"host": "kontiki-1.kontiki", "port": 5565},
            "kontiki-2": {"host": "kontiki-2.kontiki", "port": 5565}
        },
        "data_dir": "/data",
        "secret_file": "/etc/kontiki-secret/key"
    }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kontiki
spec:
  serviceName: kontiki
  replicas: 3
  podManagementPolicy: Parallel # the first start needs all voters
  selector:
    matchLabels: {app: kontiki}
  template:
    metadata:
      labels: {app: kontiki}
    spec:
      terminationGracePeriodSeconds: 90 # the last snapshot can take a minute
      securityContext: {runAsUser: 1000, runAsNonRoot: true, fsGroup: 1000}
      affinity: # remove this for a test on one machine
        podAntiAffinity: # the failure of one machine must not stop two pods
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: {app: kontiki}}
              topologyKey: kubernetes.io/hostname
      containers:
        - name: words
          image: registry.example/words:1
          # The probes arrive at the address of the pod. On Linux, [::] accepts IPv6 and IPv4.
          # Write 0.0.0.0 only if the kernel has no IPv6.
          args: ["$(NODE_NAME)", "[::]:8018"]
          env:
            - {name: KONTIKI_CONFIG, value: /etc/kontiki/cluster.json}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          # There is no CPU limit: Linux would suspend the container for the rest of a 100 ms period,
          # and the node could be marked down or lose its leadership. With a limit, add these keys:
          #   "busy_poll_us": 0, "heartbeat_ms": 200, "election_timeout_ms": [2000, 4000],
          #   "failure_timeout_ms": 2000, "request_timeout_ms": 30000
          # They are calculated, not measured: a message can wait for almost 100 ms at each of two
          # nodes. After the failure of a leader, nothing is then committed for about 2 to 4 s. The
          # next owner of a lock starts about 14 s after the failure of a member, and up to 24 s
          # after that of a remote client.
          ports: [{name: kontiki, containerPort: 5565, protocol: UDP}]
          startupProbe: # reading a large snapshot takes some time
            httpGet: {path: /livez, port: 8018}
            periodSeconds: 10
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: 8018}
          readinessProbe: # an update replaces the next pod when this probe succeeds
            httpGet: {path: /rejoined, port: 8018}
            # Before version 1.34, Kubernetes ignores minReadySeconds in a Parallel update.
            initialDelaySeconds: 35 # the other pods may cache the old address for 30 s
            periodSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/kontiki}
            - {name: secret, mountPath: /etc/kontiki-secret}
      volumes:
        - name: config
          configMap: {name: kontiki}
        - name: secret
          secret: {secretName: kontiki, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kontiki
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kontiki}
