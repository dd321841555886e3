# The controller plugin of Stor's CSI driver. It creates, attaches and deletes volumes. See docs/admin/nomad.md.

variable "controllers" {
  description = "The addresses of all Stor controllers, separated by commas."
  type        = string
}

variable "tenant" {
  description = "The Stor tenant of this Nomad cluster."
  default     = "nomad"
}

variable "instances" {
  description = "The number of plugins, each on another client. With two, one works while a client is drained or dead."
  default     = 2
}

# As long as an unmount waits for an unresponsive volume, because Nomad may ask for the detach meanwhile.
variable "cut_off_seconds" {
  description = "The time without a write after which an online client is fenced from a volume that Nomad detaches."
  default     = 300
}

job "stor-controller" {
  group "controller" {
    count = var.instances

    constraint {
      operator = "distinct_hosts"
      value    = "true"
    }

    task "plugin" {
      driver = "raw_exec"

      config {
        command = "stor-csi"
        args    = ["controller"]
      }

      env {
        STOR_URL        = var.controllers
        STOR_TENANT     = var.tenant
        STOR_TOKEN_FILE = "${NOMAD_SECRETS_DIR}/token"

        STOR_CUT_OFF_SECONDS = var.cut_off_seconds
      }

      # The plugin reads a new token without a restart.
      template {
        data        = "{{ with nomadVar \"nomad/jobs/stor-controller\" }}{{ .token }}{{ end }}"
        destination = "secrets/token"
        perms       = "600"
        change_mode = "noop"
      }

      csi_plugin {
        id   = "stor"
        type = "controller"
      }

      resources {
        cpu    = 100
        memory = 128
      }
    }
  }
}
