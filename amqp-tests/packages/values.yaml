# Sets all values of the Helm chart, except existingSecret, which would replace users and definitions.
image: {repository: registry.example.com/warren, tag: test, pullSecrets: [{name: registry}]}
replicas: 5
resources:
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 1Gi}
storage: {size: 1Gi, className: fast}
service: {type: NodePort, annotations: {example.com/internal: "true"}}
protocols: {mqtt: true, stomp: true}
tls: {secretName: clients-tls, nodesSecretName: nodes-tls}
users:
  shop:
    password: 'with "quotes" & $igns'
    tags: [management]
    permissions:
      shop: {configure: "", write: ".*", read: ^orders$}
definitions:
  vhosts: [{name: shop}]
  queues:
    - {name: orders, vhost: shop, durable: true, arguments: {x-queue-type: quorum, x-message-ttl: 86400000}}
settings: {logging.format: json, memory.messages_bytes: 100000000, proxy_protocol.trusted: [192.0.2.0/24]}
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: brokers, operator: Exists}]
