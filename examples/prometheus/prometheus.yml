# Scrapes `kvtop --metrics 9464` on this machine, and evaluates the example alerts.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvtop
    static_configs:
      - targets: ["127.0.0.1:9464"]
