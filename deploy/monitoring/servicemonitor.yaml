# The jobs of prometheus.yml for the Prometheus Operator. The controllers run outside Kubernetes, so the Service
# has no selector, and the Endpoints list their addresses. Replace those, and create the Secret:
#
#   kubectl create secret generic stor-monitoring --from-file=stor-ca.pem --from-file=stor.token
apiVersion: v1
kind: Service
metadata:
  name: stor-controllers
  labels: { app.kubernetes.io/name: stor-controllers }
spec:
  clusterIP: None
  ports:
    - { name: api, port: 3370 }
---
# The operator reads Endpoints by default. Kubernetes mirrors them to an EndpointSlice.
apiVersion: v1
kind: Endpoints
metadata:
  name: stor-controllers
  labels: { app.kubernetes.io/name: stor-controllers }
subsets:
  - addresses:
      - ip: 10.0.0.11
      - ip: 10.0.0.12
      - ip: 10.0.0.13
    ports:
      - { name: api, port: 3370 }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: stor
  # Add the labels that the serviceMonitorSelector of your Prometheus requires.
  labels: { app.kubernetes.io/name: stor-controllers }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: stor-controllers }
  endpoints:
    - port: api
      interval: 15s
      scheme: https
      path: /metrics
      tlsConfig:
        ca: { secret: { name: stor-monitoring, key: stor-ca.pem } }
      relabelings:
        - { targetLabel: job, replacement: stor }
    - port: api
      interval: 30s
      scrapeTimeout: 25s
      scheme: https
      path: /api/v1/metrics
      authorization:
        credentials: { name: stor-monitoring, key: stor.token }
      tlsConfig:
        ca: { secret: { name: stor-monitoring, key: stor-ca.pem } }
      relabelings:
        - { targetLabel: job, replacement: stor-volumes }
