//! The runs of a row, with their medians and ratios.

use crate::load::Measurement;
use crate::rows::Goal;

/// All runs of one row.
pub(crate) struct Results {
    pub(crate) row: &'static str,
    /// In words.
    pub(crate) load: String,
    pub(crate) goal: Option<Goal>,
    /// The first is compared with the others.
    pub(crate) series: Vec<Series>,
}

/// The runs of one broker.
pub(crate) struct Series {
    pub(crate) broker: String,
    pub(crate) outcome: Outcome,
}

pub(crate) enum Outcome {
    /// For each round, the parts of the load.
    Measured(Vec<Vec<Measurement>>),
    /// One run had this fault, so none counts.
    Void(String),
    Skipped(String),
}

/// The middle and the ends of some values.
#[derive(Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) median: f64,
    pub(super) least: f64,
    pub(super) most: f64,
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let (&least, &most) = values.first().zip(values.last())?;
        Some(Self { median: values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]), least, most })
    }
}

impl Series {
    pub(super) fn runs(&self) -> &[Vec<Measurement>] {
        if let Outcome::Measured(runs) = &self.outcome { runs } else { &[] }
    }

    pub(super) fn median(&self, part: usize, figure: impl Fn(&Measurement) -> Option<f64>) -> Option<f64> {
        Spread::of(self.runs().iter().filter_map(|run| figure(&run[part]))).map(|spread| spread.median)
    }
}

impl Results {
    /// What each part of the load counts. If nobody was measured, there is one part without a name.
    pub(super) fn units(&self) -> Vec<&'static str> {
        let run = self.series.iter().find_map(|series| series.runs().first());
        run.map_or(vec![""], |parts| parts.iter().map(|part| part.unit).collect())
    }

    /// The cost of the first broker divided by that of `other`, round by round. None if `other` had none in a round.
    pub(super) fn ratio(&self, part: usize, other: &Series) -> Option<Spread> {
        let rounds = self.series[0].runs().iter().zip(other.runs());
        let ratios = rounds.filter_map(|(first, other)| Some(first[part].cost_each()? / other[part].cost_each()?));
        Spread::of(ratios).filter(|spread| spread.least.is_finite() && spread.most.is_finite())
    }

    /// What that ratio should be at most.
    pub(super) fn goal(&self, part: usize, other: &Series) -> Option<f64> {
        let goal = self.goal.filter(|_| part == 0)?;
        goal.beside.iter().any(|name| other.broker.starts_with(name)).then_some(goal.ratio)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Nightjar, a broker with a goal beside it, and one that has lost a message.
    pub(in crate::report) fn example() -> Results {
        let measured = |broker: &str, micros: &[f64]| {
            let run =
                |micros| vec![Measurement { unit: "message", cpu_each: Some(micros / 1e6), ..Default::default() }];
            Series { broker: broker.to_owned(), outcome: Outcome::Measured(micros.iter().map(run).collect()) }
        };
        let void = Series { broker: "<a|b>".to_owned(), outcome: Outcome::Void("1 lost".to_owned()) };
        let series = vec![measured("Nightjar", &[1.0, 8.0, 3.0]), measured("other 2.1", &[4.0, 4.0, 2.0]), void];
        Results {
            row: "steady",
            load: "20 pairs".to_owned(),
            goal: Some(Goal { ratio: 0.8, beside: &["other"] }),
            series,
        }
    }

    #[test]
    fn there_is_no_ratio_to_nothing() {
        let mut results = example();
        let Outcome::Measured(runs) = &mut results.series[1].outcome else { panic!("it was measured") };
        runs[0][0].cpu_each = Some(0.0);
        assert_eq!(results.ratio(0, &results.series[1]), None);
    }

    #[test]
    fn the_median_of_an_even_number_lies_between_two() {
        let spread = Spread::of([9.0, 1.0, 2.0, 4.0].into_iter());
        assert_eq!(spread, Some(Spread { median: 3.0, least: 1.0, most: 9.0 }));
    }
}
