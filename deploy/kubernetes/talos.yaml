# Talos: drivers that turn volumes into devices, which no pod can load there. For every node that runs pods with volumes:
#
#   talosctl patch machineconfig --nodes NODE,… --patch @deploy/kubernetes/talos.yaml
machine:
  kernel:
    modules:
      - name: nbd
      - name: ublk_drv
        parameters: [ublks_max=1024]
