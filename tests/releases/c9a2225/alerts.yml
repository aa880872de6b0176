# Alert rules for Prometheus. The first one needs `job_name: pyiscsi-target` in scrape_configs.
groups:
  - name: pyiscsi-target
    rules:
      - alert: IscsiTargetDown
        expr: up{job="pyiscsi-target"} == 0
        for: 1m
        annotations:
          summary: The iSCSI target {{ $labels.instance }} does not answer.

      - alert: IscsiDiskProblem
        expr: pyiscsi_disk_problem == 1
        annotations:
          summary: Disk {{ $labels.disk }} does not work, or its data is in danger.
          description: "`pyiscsi-target status` says why."

      - alert: IscsiDiskErrors
        expr: increase(pyiscsi_disk_errors_total[5m]) > 0
        annotations:
          summary: A {{ $labels.operation }} of disk {{ $labels.disk }} has failed.
          description: The log says why, with event=disk_error.

      # Not if the file has all its space already.
      - alert: IscsiDiskSpaceLow
        expr: >
          pyiscsi_disk_available_bytes < 0.05 * pyiscsi_disk_size_bytes
          and pyiscsi_disk_allocated_bytes < pyiscsi_disk_size_bytes
        annotations:
          summary: Disk {{ $labels.disk }} can grow by only {{ $value | humanize1024 }}B.
          description: When no space is left, writes fail.

      # Disks and refused logins have rules of their own.
      - alert: IscsiProblem
        expr: pyiscsi_problems{kind!~"disk_.*|initiator_refused"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} has a problem that needs somebody: {{ $labels.kind }}."
          description: "`pyiscsi-target status` says what to do."

      - alert: IscsiFailover
        expr: count by (instance, disk) (last_over_time(pyiscsi_reservation_holder[5m])) > 1
        annotations:
          summary: Another host has taken over disk {{ $labels.disk }}.

      - alert: IscsiLoginsRefused
        expr: increase(pyiscsi_logins_total{result!="accepted"}[5m]) > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} refuses logins: {{ $labels.result }}."
          description: "`pyiscsi-target allow` lists the initiators."

      - alert: IscsiMemoryShort
        expr: pyiscsi_memory_used_bytes > 0.9 * pyiscsi_memory_budget_bytes
        for: 5m
        annotations:
          summary: Commands on {{ $labels.instance }} wait for memory.
          description: Raise memory_limit.

      - alert: IscsiTargetSlow
        expr: >
          histogram_quantile(0.99,
          sum by (instance, le) (rate(pyiscsi_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} answers late: it has too little CPU time."
