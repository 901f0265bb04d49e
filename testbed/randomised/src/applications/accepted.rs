//! The accepted differences: requests that succeed on a Docker bridge and fail on weft by design.

use super::{model::Model, project::Series};

pub(super) struct Difference {
    /// The request that fails, and the reason, as in the manual's table.
    text: [&'static str; 2],
    affects: fn(&Model, Series) -> bool,
}

const ALL: [Difference; 1] = [Difference {
    text: ["One that a policy denies", "A lock-down allows only the traffic that it observed."],
    affects: |model, series| model.is_locked_out(series.project),
}];

/// Returns the reason why the requests of `series` may fail on weft alone.
pub(super) fn reason(model: &Model, series: Series) -> Option<&'static str> {
    ALL.iter().find(|difference| (difference.affects)(model, series)).map(|it| it.text[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_the_same_differences() {
        let page = include_str!("../../../../docs/guides/docker.md");
        let table = page.lines().skip_while(|line| *line != "| Request | Reason |").skip(2);
        let rows: Vec<_> = table.take_while(|line| !line.is_empty()).collect();
        assert_eq!(rows, ALL.map(|it| format!("| {} |", it.text.join(" | "))));
    }
}
