//! How Linux reads the words of its command line.

/// Returns the `parameters` whose names are not in `cmdline`. The order alone would not let `cmdline` win,
/// because the kernel uses all values of some parameters, and the first one of others.
pub fn parameters_not_in(parameters: &[String], cmdline: &str) -> Vec<String> {
    let is_given = |own: &str| for_kernel(cmdline.split(' ')).any(|word| name(word) == name(own));
    parameters.iter().filter(|own| !is_given(own)).cloned().collect()
}

/// The words for the kernel. Those after `--` are arguments of init.
pub fn for_kernel<'a>(words: impl IntoIterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    words.into_iter().take_while(|word| *word != "--")
}

/// The name of a parameter. For the kernel `-` is the same as `_`, and in a sysctl `/` is the same as `.`.
pub fn name(word: &str) -> String {
    word.split_once('=').map_or(word, |(name, _)| name).replace('-', "_").replace('/', ".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_of_the_user_replaces_all_of_its_name() {
        let own = ["a_b=1", "c", "a_b=2", "d=1"].map(String::from);
        assert_eq!(parameters_not_in(&own, "a-b=3 cc -- d=2"), ["c", "d=1"]);
    }
}
