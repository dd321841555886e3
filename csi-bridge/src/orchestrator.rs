//! Detection of the system that runs the driver, for remedies and names in its terms.

/// Whether this process runs in a pod. The kubelet sets this variable in every container.
pub(crate) fn is_kubernetes() -> bool {
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}
