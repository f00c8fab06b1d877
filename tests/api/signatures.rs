//! The macros with which a release lists its signatures. All releases rely on them, so never weaken one.
//!
//! In a list, `@[..]` has the generic parameters of a type, and `name[..]` those of a function. Values pass through
//! `Some` or `exactly`, so no coercion hides a change.

/// The future of an `async fn` that can be spawned.
pub(crate) trait Sent<T>: Future<Output = T> + Send {}
impl<F: Future + Send> Sent<F::Output> for F {}

pub(crate) trait Is<T> {}
impl<T> Is<T> for T {}
pub(crate) fn exactly<T>(_: &impl Is<T>) {}

/// Two names of one type.
macro_rules! same {
    ($one:ty => $other:ty) => {
        const _: Option<$one> = None::<$other>;
    };
}

/// The type has these bounds.
macro_rules! implements {
    ($(@[$($generic:tt)*])? $type:ty $(where [$($clause:tt)*])? => $($bound:tt)*) => {
        const _: () = {
            fn check<$($($generic)*)?>(value: Box<$type>) -> Box<impl ?Sized + $($bound)*>
            where $($($clause)*)? { value }
        };
    };
}

/// The struct has these fields.
macro_rules! fields {
    ($(@[$($generic:tt)*])? $type:ty => $($name:ident: $field:ty,)*) => {
        const _: () = {
            fn check<$($($generic)*)?>(value: $type) { $(exactly::<$field>(&value.$name);)* }
        };
    };
}

/// These patterns are exhaustive, and bind values of these types.
macro_rules! patterns {
    ($(@[$($generic:tt)*])? $type:ty => $($pattern:pat $(=> ($($name:ident: $field:ty),*))?,)*) => {
        const _: () = {
            fn check<$($($generic)*)?>(value: &$type) {
                match value { $($pattern => { $($(exactly::<$field>($name);)*)? })* }
            }
        };
    };
}

/// The type has these methods and associated functions.
macro_rules! calls {
    ($(@[$($generic:tt)*])? $type:ty => $(
        $name:ident $([$($own:tt)*])? ($($arg:ident: $input:ty),*) -> $output:ty $(where [$($clause:tt)*])?;
    )*) => {
        const _: () = {
            struct Of<T>(T);
            impl<$($($generic)*)?> Of<$type> {$(
                fn $name<$($($own)*)?>($($arg: $input),*) -> Option<$output> where $($($clause)*)? {
                    let result = Some(<$type>::$name($($arg),*));
                    result
                }
            )*}
        };
    };
}

/// The module has these functions.
macro_rules! functions {
    ($module:ident => $($name:ident $([$($own:tt)*])? ($($arg:ident: $input:ty),*) -> $output:ty;)*) => {
        const _: () = {$(
            fn $name<$($($own)*)?>($($arg: $input),*) -> Option<$output> {
                let result = Some($module::$name($($arg),*));
                result
            }
        )*};
    };
}
