//! Formats the individual runs as tab-separated values.

use super::results::Results;

const COLUMN_HEADERS: &str = "row\tunit\tbroker\tround\tcpu_seconds_each\tper_second\ttook_seconds\tp50_seconds\tp99_seconds\t\
                    memory_bytes\tmemory_bytes_each\tcount\tpage_faults_each\tdisk_bytes\twritten_bytes_each\t\
                    flushes_each\tsyncs_each\tpuback_p50_seconds\tpuback_max_seconds\tinstructions_each\t\
                    read_bytes_each\tfailed_readiness_checks\treadiness_p50_seconds\n";

pub(super) fn format_tsv(rows: &[Results]) -> String {
    let mut text = COLUMN_HEADERS.to_owned();
    for (row, series) in rows.iter().flat_map(|row| row.series_per_broker.iter().map(move |series| (row.name, series)))
    {
        for (round, parts) in (1..).zip(series.runs()) {
            for run in parts {
                let figures = [
                    run.cpu_seconds_per_unit,
                    run.units_per_second,
                    run.elapsed_seconds,
                    run.latency_p50,
                    run.latency_p99,
                    run.resident_bytes,
                    run.memory_growth_per_unit,
                    run.unit_count,
                    run.page_faults_per_unit,
                    run.disk_bytes,
                    run.written_bytes_per_unit,
                    run.cache_flushes_per_unit,
                    run.disk_syncs_per_unit,
                    run.puback_latency_p50,
                    run.max_puback_latency,
                    run.instructions_per_unit,
                    run.read_bytes_per_unit,
                    run.failed_readiness_checks,
                    run.readiness_check_p50,
                ];
                let figures = figures.map(|figure| figure.map(|value| format!("{value:.4e}")).unwrap_or_default());
                text += &format!("{row}\t{}\t{}\t{round}\t{}\n", run.unit, series.broker_name, figures.join("\t"));
            }
        }
    }
    text
}
