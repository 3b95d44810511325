scrape_configs:
  - job_name: prometheus
    scrape_interval: 1s
    static_configs: [{ targets: ["127.0.0.1:8000"] }]
