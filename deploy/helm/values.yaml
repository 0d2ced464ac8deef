image:
  # The image that you have built with the Dockerfile and pushed to your registry.
  repository: warren
  # Empty means the version of the chart.
  tag: ""
  # For a private registry, such as [{name: my-registry}].
  pullSecrets: []

# Number of nodes: 1, 3 or 5. Before you lower it, remove the last nodes with `warren cluster leave`.
# Their pods then fail to start. Delete their volume claims before you raise it again.
replicas: 3

# Publishers are blocked at 60 % of the memory limit.
resources:
  requests: {cpu: 500m, memory: 512Mi}
  limits: {memory: 2Gi}

# The volume of each node. Kubernetes refuses changes of these values after the installation.
storage:
  size: 20Gi
  # Empty means the default storage class.
  className: ""

# The address for clients: AMQP and the web UI. Metrics need no login, so only the pods offer them.
service:
  type: ClusterIP
  annotations: {}

# Further protocols for clients. The service offers each on its usual ports, plain and over WebSocket.
protocols:
  mqtt: false
  stomp: false

tls:
  # Secret with tls.crt and tls.key. The service then offers only TLS: AMQP on port 5671, HTTPS on 15671.
  secretName: ""
  # Secret with tls.crt, tls.key and ca.crt that encrypts the connections between the nodes. Set it at the installation.
  # The certificate must be valid for servers and clients, with the name *.RELEASE-nodes.NAMESPACE.svc.
  nodesSecretName: ""

# Users by name, with their permissions by vhost. Vhosts other than "/" must be in `definitions`.
# Each start of a node restores users and definitions to these values. Removing an entry deletes nothing in the broker.
users:
  admin:
    # Empty means a random password, which upgrades keep.
    password: ""
    tags: [administrator]
    permissions:
      /: {configure: ".*", write: ".*", read: ".*"}

# Vhosts, policies, exchanges, queues and bindings, in the format of `warren export`.
definitions: {}

# Your own Secret with the keys cluster-secret (random text) and definitions.json; it replaces `users` and `definitions`.
# Tools that run `helm template`, such as Argo CD, need it, because they would create new random values each time.
existingSecret: ""

# Other keys of warren.toml, such as {logging.format: json, limits.heartbeat_s: 30}.
settings: {}

nodeSelector: {}
tolerations: []
