groups:
  - name: dray
    rules:
      # dray has waited already before it lists a problem.
      - alert: DrayProblem
        expr: dray_problem > 0
        annotations:
          summary: "{{ $labels.subject }} has a problem ({{ $labels.kind }}); run `dray status`"

      - alert: TargetDown
        expr: up == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.job }} cannot be scraped"

      - alert: ReplicasMissing
        expr: dray_service_replicas_desired - dray_service_replicas_ready > 0 unless on (project) dray_preview
        for: 15m
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.service }} lacks {{ $value }} replicas"

      - alert: FrequentRestarts
        expr: sum by (project, service) (increase(dray_task_restarts_total[1h])) > 5 unless on (project) dray_preview
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.service }} keeps restarting"

      - alert: MemoryNearLimit
        expr: container_memory_working_set_bytes / (container_spec_memory_limit_bytes > 0) > 0.9 unless on (project) dray_preview
        for: 10m
        annotations:
          summary: "{{ $labels.name }} uses {{ $value | humanizePercentage }} of its memory limit"

      - alert: CpuThrottled
        expr: rate(container_cpu_cfs_throttled_periods_total[5m]) / rate(container_cpu_cfs_periods_total[5m]) > 0.5 unless on (project) dray_preview
        for: 15m
        annotations:
          summary: "{{ $labels.name }} is held back by its CPU limit"

      - alert: DiskFilling
        expr: predict_linear(dray_node_disk_bytes[6h], 86400) / dray_node_disk_size_bytes > 1
        for: 1h
        annotations:
          summary: "the disk of {{ $labels.node }} will be full within a day"

      - alert: JobFailed
        expr: dray_job_last_run_exit_code != 0 unless on (project) dray_preview
        annotations:
          summary: "the last run of {{ $labels.project }}/{{ $labels.service }} failed"

      # For daily backups: fires after two days without one, or a day after a new volume got none.
      - alert: BackupOld
        expr: time() - dray_backup_last_success_timestamp_seconds > 86400
        for: 25h
        annotations:
          summary: "{{ $labels.project }}/{{ $labels.volume }} has no recent backup"

      - alert: CertificateExpiring
        expr: (dray_scheduler_certificate_expiry_timestamp_seconds > 0) - time() < 604800
        for: 1h
        annotations:
          summary: "the certificate of {{ $labels.host }} expires in {{ $value | humanizeDuration }}"
