//! `Debug` for handles and builders. Only the listed fields are shown, so tokens and payloads stay out of logs.

macro_rules! debug_fields {
    ($type:ident $(<$generic:ident>)? { $($field:ident),* }) => {
        impl$(<$generic>)? std::fmt::Debug for $type$(<$generic>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($type))$(.field(stringify!($field), &self.$field))*.finish_non_exhaustive()
            }
        }
    };
}

pub(crate) use debug_fields;
