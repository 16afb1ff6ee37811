//! Declares the message bodies that start with the names of a resource.

/// Declares structs whose first members are the names in brackets, such as `[tenant_id, namespace, stream]`. Each name
/// is a `Cow<'a, str>` that borrows from the payload. A shared struct under `#[serde(flatten)]` would allocate.
macro_rules! with_names {
    ($($(#[$doc:meta])* pub struct $body:ident<'a> [$($name:ident),+] { $($members:tt)* })+) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub struct $body<'a> {
            $(
                #[serde(borrow)]
                pub $name: std::borrow::Cow<'a, str>,
            )+
            $($members)*
        }
    )+};
}

pub(super) use with_names;
