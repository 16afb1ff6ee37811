//! The names of one broker of `felix dev`. Scope: a value.
//! Invariants: the first broker's files have the same names in a cluster of any size, so a directory can grow.

/// A broker's position, counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node(pub u16);

impl Node {
    pub fn all(count: u16) -> impl Iterator<Item = Node> {
        (0..count).map(Node)
    }

    pub fn id(self) -> String {
        format!("dev-{}", self.0)
    }

    /// The name of this broker's file or directory of a kind, such as `broker` or `broker-1`.
    pub fn name(self, kind: &str) -> String {
        if self.0 == 0 { kind.to_owned() } else { format!("{kind}-{}", self.0) }
    }
}
