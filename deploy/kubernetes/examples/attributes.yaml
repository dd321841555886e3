# A class and rate limits that can be applied to a claim while it is in use:
# kubectl patch pvc notes --patch '{"spec":{"volumeAttributesClassName":"gold"}}'
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: gold
driverName: csi.stor.dev
parameters:
  class: gold               # a Stor class (storctl class create); replicas move to match it
  iops: "5000"
  bytesPerSecond: 200Mi
