//! Formats numbers, times and sizes for display.

/// Formats an integer with thousands separators.
pub(crate) fn format_count(number: u32) -> String {
    with_thousands_separators(number.into())
}

/// Rounds to an integer, and formats it with thousands separators.
pub(crate) fn format_as_integer(number: f64) -> String {
    with_thousands_separators(number.round() as u64)
}

fn with_thousands_separators(number: u64) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", with_thousands_separators(number / 1000), number % 1000)
    }
}

/// Formats a number with three significant digits, and at most two decimals.
pub(crate) fn format_three_digits(number: f64) -> String {
    match number {
        ..9.995 => format!("{number:.2}"),
        ..99.95 => format!("{number:.1}"),
        _ => {
            let step = 10_f64.powi((number.log10() as i32 - 2).max(0));
            format_count(((number / step).round() * step) as u32)
        }
    }
}

pub(crate) fn format_duration(seconds: f64) -> String {
    match seconds {
        ..1e-3 => format!("{} µs", format_three_digits(seconds * 1e6)),
        ..1.0 => format!("{} ms", format_three_digits(seconds * 1e3)),
        _ => format!("{} s", format_three_digits(seconds)),
    }
}

pub(crate) fn format_bytes(bytes: f64) -> String {
    const KIB: f64 = 1024.0;
    const MIB: f64 = KIB * KIB;
    match bytes {
        ..KIB => format!("{bytes:.0} B"),
        ..MIB => format!("{} KiB", format_three_digits(bytes / KIB)),
        _ => format!("{} MiB", format_three_digits(bytes / MIB)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_have_three_digits_and_a_unit() {
        assert_eq!([0.254, 9.996, 99.96, 861_432.0].map(format_three_digits), ["0.25", "10.0", "100", "861,000"]);
        assert_eq!([0.38e-6, 0.0217, 61.0].map(format_duration), ["0.38 µs", "21.7 ms", "61.0 s"]);
        assert_eq!([390.0, 2_417.0, 12e6].map(format_bytes), ["390 B", "2.36 KiB", "11.4 MiB"]);
        assert_eq!(format_as_integer(5e9 + 0.6), "5,000,000,001");
        assert_eq!(format_count(1_000_050), "1,000,050");
    }
}
