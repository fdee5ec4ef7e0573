//! The runs of one benchmark, with their medians and ratios.

use crate::load::Measurement;
use crate::rows::Goal;

/// All runs of one benchmark, for all brokers.
pub(crate) struct Results {
    pub(crate) name: &'static str,
    /// The description of the load.
    pub(crate) load_description: String,
    pub(crate) goal: Option<Goal>,
    /// One series of runs per broker. The first broker is compared with the others.
    pub(crate) series_per_broker: Vec<Series>,
}

/// The runs of one broker.
pub(crate) struct Series {
    pub(crate) broker_name: String,
    pub(crate) outcome: Outcome,
}

pub(crate) enum Outcome {
    /// For each round, one measurement per part (phase) of the load.
    Measured(Vec<Vec<Measurement>>),
    /// One run failed with this error, which invalidates all runs of the broker.
    Invalid(String),
    Skipped(String),
}

/// The cost of the first broker divided by the cost of another broker.
#[derive(Debug, PartialEq)]
pub(super) struct Ratio {
    /// The ratio of the two medians that the table prints. Goals are checked against this value.
    pub(super) of_medians: f64,
    /// The lowest cost ratio of any single round.
    pub(super) min: f64,
    /// The highest cost ratio of any single round.
    pub(super) max: f64,
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    Some(values[(values.len() - 1) / 2].midpoint(upper))
}

impl Series {
    pub(super) fn runs(&self) -> &[Vec<Measurement>] {
        if let Outcome::Measured(runs) = &self.outcome { runs } else { &[] }
    }

    pub(super) fn median(&self, part: usize, figure: impl Fn(&Measurement) -> Option<f64>) -> Option<f64> {
        median(self.runs().iter().filter_map(|run| figure(&run[part])))
    }
}

impl Results {
    /// The unit of work, such as "message", of each part of the load. If no broker was measured, returns one empty
    /// string.
    pub(super) fn work_units(&self) -> Vec<&'static str> {
        let run = self.series_per_broker.iter().find_map(|series| series.runs().first());
        run.map_or(vec![""], |parts| parts.iter().map(|part| part.unit).collect())
    }

    /// Compares the first broker with `other`. `None` if a cost is unknown, or if `other` had zero cost in a round.
    pub(super) fn cost_ratio(&self, part: usize, other: &Series) -> Option<Ratio> {
        let first = &self.series_per_broker[0];
        let of_medians =
            first.median(part, Measurement::cost_per_unit)? / other.median(part, Measurement::cost_per_unit)?;
        let rounds = first.runs().iter().zip(other.runs());
        let per_round =
            rounds.filter_map(|(first, other)| Some(first[part].cost_per_unit()? / other[part].cost_per_unit()?));
        let (min, max) = (per_round.clone().min_by(f64::total_cmp)?, per_round.max_by(f64::total_cmp)?);
        (min.is_finite() && max.is_finite()).then_some(Ratio { of_medians, min, max })
    }

    /// The highest acceptable cost ratio to the broker `other`, if the benchmark sets one for this part of the load.
    pub(super) fn max_cost_ratio(&self, part: usize, other: &Series) -> Option<f64> {
        let goal = self.goal.filter(|_| part == 0)?;
        goal.baseline_broker_names.iter().any(|name| other.broker_name.starts_with(name)).then_some(goal.max_cpu_ratio)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Results for Nightjar, for the broker that the goal refers to, and for a broker that lost a message.
    pub(in crate::report) fn example() -> Results {
        let measured = |broker: &str, micros: &[f64]| {
            let run = |micros| {
                vec![Measurement { unit: "message", cpu_seconds_per_unit: Some(micros / 1e6), ..Default::default() }]
            };
            Series { broker_name: broker.to_owned(), outcome: Outcome::Measured(micros.iter().map(run).collect()) }
        };
        let void = Series { broker_name: "<a|b>".to_owned(), outcome: Outcome::Invalid("1 lost".to_owned()) };
        let series = vec![measured("Nightjar", &[1.0, 8.0, 3.0]), measured("other 2.1", &[4.0, 4.0, 2.0]), void];
        Results {
            name: "steady",
            load_description: "20 pairs".to_owned(),
            goal: Some(Goal { max_cpu_ratio: 0.8, baseline_broker_names: &["other"] }),
            series_per_broker: series,
        }
    }

    #[test]
    fn ratio_to_a_zero_cost_is_none() {
        let mut results = example();
        let Outcome::Measured(runs) = &mut results.series_per_broker[1].outcome else { panic!("it was measured") };
        runs[0][0].cpu_seconds_per_unit = Some(0.0);
        assert_eq!(results.cost_ratio(0, &results.series_per_broker[1]), None);
    }

    #[test]
    fn ratio_divides_the_medians_and_keeps_the_per_round_range() {
        // The medians are 3 and 4. The per-round ratios are 0.25, 2 and 1.5, so their median would be 1.5.
        let results = example();
        let Ratio { of_medians, min, max } =
            results.cost_ratio(0, &results.series_per_broker[1]).expect("both were measured");
        assert_eq!([of_medians, min, max].map(crate::units::format_three_digits), ["0.75", "0.25", "2.00"]);
    }

    #[test]
    fn median_of_an_even_count_is_the_midpoint() {
        assert_eq!(median([9.0, 1.0, 2.0, 4.0].into_iter()), Some(3.0));
        assert_eq!(median([].into_iter()), None);
    }
}
