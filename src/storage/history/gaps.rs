//! Gaps: ranges of revisions in which events may be missing.

use serde::{Deserialize, Serialize};

/// Events of the revisions `after + 1 ..= up_to` may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last revision before the gap.
    pub after: u64,
    /// The last revision in the gap.
    pub up_to: u64,
}

/// The maximum number of gaps. When it is exceeded, the two oldest gaps are merged into one that
/// also covers the revisions between them.
const GAPS_MAX: usize = 64;

/// A list of gaps, sorted by revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gaps(pub(super) Vec<Gap>);

impl Gaps {
    /// Appends a gap, merging it with the last gap if the two touch or overlap. Ignores an empty
    /// gap.
    pub(super) fn push(&mut self, after: u64, up_to: u64) {
        if after >= up_to {
            return;
        }
        match self.0.last_mut() {
            Some(last) if last.up_to >= after => last.up_to = last.up_to.max(up_to),
            _ => self.0.push(Gap { after, up_to }),
        }
        if self.0.len() > GAPS_MAX {
            self.0[0].up_to = self.0.remove(1).up_to;
        }
    }

    /// Marks all revisions up to `floor` as a single gap, which absorbs any gaps that it touches.
    pub(super) fn extend_first(&mut self, floor: u64) {
        let up_to = self
            .0
            .iter()
            .filter(|gap| gap.after <= floor)
            .map(|gap| gap.up_to)
            .max()
            .unwrap_or(0);
        self.0.retain(|gap| gap.after > floor);
        self.0.insert(
            0,
            Gap {
                after: 0,
                up_to: up_to.max(floor),
            },
        );
    }

    /// The last revision of the gap that starts with revision 1, or 0 if there is no such gap.
    pub(super) fn floor(&self) -> u64 {
        self.0
            .first()
            .filter(|gap| gap.after == 0)
            .map_or(0, |gap| gap.up_to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gaps(spans: &[(u64, u64)]) -> Gaps {
        let mut gaps = Gaps::default();
        for (after, up_to) in spans {
            gaps.push(*after, *up_to);
        }
        gaps
    }

    #[test]
    fn adjacent_gaps_are_merged_and_empty_ones_ignored() {
        let gaps = gaps(&[(3, 3), (5, 8), (8, 9), (12, 13)]);
        assert_eq!(
            gaps.0,
            [
                Gap { after: 5, up_to: 9 },
                Gap {
                    after: 12,
                    up_to: 13
                }
            ]
        );
    }

    #[test]
    fn first_gap_absorbs_the_gaps_that_it_reaches() {
        let mut gaps = gaps(&[(5, 8), (12, 20), (30, 40)]);
        gaps.extend_first(13);
        assert_eq!(
            gaps.0,
            [
                Gap {
                    after: 0,
                    up_to: 20
                },
                Gap {
                    after: 30,
                    up_to: 40
                }
            ]
        );

        gaps.extend_first(25);
        assert_eq!(
            gaps.0,
            [
                Gap {
                    after: 0,
                    up_to: 25
                },
                Gap {
                    after: 30,
                    up_to: 40
                }
            ]
        );
    }

    #[test]
    fn merged_gaps_cover_all_original_ones() {
        let spans: Vec<_> = (0..200).map(|nth| (nth * 10, nth * 10 + 5)).collect();
        let gaps = gaps(&spans);
        assert_eq!(gaps.0.len(), GAPS_MAX);
        for (after, up_to) in spans {
            assert!(
                gaps.0
                    .iter()
                    .any(|gap| gap.after <= after && gap.up_to >= up_to)
            );
        }
    }
}
