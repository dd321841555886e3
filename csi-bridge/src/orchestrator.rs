//! Detection of the system that runs the driver. Others than Kubernetes need other remedies, and order their calls
//! less strictly.

/// Whether this process runs in a pod. The kubelet sets this variable in every container.
pub(crate) fn is_kubernetes() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}
