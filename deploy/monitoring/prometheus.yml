# Prometheus configuration for Stor. Replace the addresses with those of your controllers, and put alerts.yml,
# stor-ca.pem and stor.token beside this file. The alert rules depend on the job names.
rule_files: [alerts.yml]

scrape_configs:
  - job_name: stor
    scrape_interval: 15s
    scheme: https
    tls_config: { ca_file: stor-ca.pem }
    static_configs:
      - targets: ["10.0.0.11:3370", "10.0.0.12:3370", "10.0.0.13:3370"]

  # Every controller returns the same series here. Scraping all of them keeps the alerts working when one is
  # down. With thousands of volumes, scrape a load balancer instead.
  - job_name: stor-volumes
    scrape_interval: 30s
    scrape_timeout: 25s
    scheme: https
    metrics_path: /api/v1/metrics
    authorization: { credentials_file: stor.token }
    tls_config: { ca_file: stor-ca.pem }
    static_configs:
      - targets: ["10.0.0.11:3370", "10.0.0.12:3370", "10.0.0.13:3370"]
