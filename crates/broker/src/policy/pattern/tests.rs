//! Tests of the engine: single cases, a comparison with another engine, and arbitrary input.

use proptest::prelude::*;

use super::Pattern;

fn try_match(pattern: &str, name: &str) -> Option<bool> {
    Pattern::new(pattern.to_owned()).unwrap().try_match(name)
}

#[test]
fn each_kind_of_syntax_matches_as_in_pcre() {
    for (pattern, matching, other) in [
        (r"^(?:(x\1?)-)+$", "x-xx-", "x-xxx-"),
        (r"^(?<part>\w+)\.\k<part>$", "ab.ab", "ab.ac"),
        (r"^(a*)*b\1$", "aab", "aaca"),
        (r"(?i)^(ord[a-e]r)-\1$", "OrDEr-order", "ordfr-ordfr"),
        (r"^a(?i:b)c", "aBc", "aBC"),
        (r"(?<!\.dlq|_error)$", "orders", "orders.dlq"),
        (r"(?<=ä)b", "äb", "ab"),
        (r"^(?!.*dlq)(?=.*\d)", "a1", "a1dlq"),
        (r"^(?>a|ab)c", "ac", "abc"),
        (r"^a++[ab]", "aab", "aa"),
        (r"^(?>a+?)b", "ab", "aab"),
        (r"^[]\d[:upper:]a-]{2,3}$", "]-Q", "b1"),
        (r"^[\w-.]+[^\W\d]$", "a-b.c", "a-b.1"),
        (r"^[à-ü]\x41\x{e4}.$", "éAäß", "eAäß"),
        (r"^\Qa.(\E+$", "a.((", "ab("),
        (r"(?x) a \  b (?#one) + # two", "a bb", "ab"),
        (r"^{client_id}a{,2}$", "{client_id}a{,2}", "{client_id}a"),
        (r"\bq\B", "a.qq", "a.q"),
        (r"(?ms)^a.b$", "c\na\nb\nc", "ca\nb"),
        (r"\Aa\Z", "a\n", "a\n\n"),
    ] {
        assert_eq!(try_match(pattern, matching), Some(true), "{pattern} {matching}");
        assert_eq!(try_match(pattern, other), Some(false), "{pattern} {other}");
    }
}

#[test]
fn a_group_may_refer_to_itself() {
    assert_eq!(try_match(r"^(?:(x\1?)-)+", "x-x"), Some(true));
}

#[test]
fn invalid_and_unsupported_syntax_is_refused() {
    let deep = format!("{}{}", "(".repeat(2000), ")".repeat(2000));
    let invalid = [")", "*", "a**", "[b-a]", "a{2,1}", r"\2(a)", "\\", "(?<=a+)", "[[:cat:]]", &deep];
    for pattern in invalid.into_iter().chain([r"\pL", r"(a)\g<1>", "(?R)", "(?(1)a|b)", r"a\K"]) {
        let error = Pattern::new(pattern.to_owned()).unwrap_err();
        assert!(error.starts_with("pattern should be regular expression"), "{pattern}: {error}");
    }
}

#[test]
fn patterns_that_need_much_memory_are_refused() {
    for pattern in ["(a{400}){400}", "(((){9999}){9999}){9999}", "a{0,99999999999999999999999}"] {
        let error = Pattern::new(pattern.to_owned()).unwrap_err();
        assert!(error.starts_with("pattern needs too much memory"), "{pattern}: {error}");
    }
    let names = (0..400).map(|number| format!("queue{number}")).collect::<Vec<_>>().join("|");
    for pattern in [&names, r"^[\w.-]{1,255}$", "^.{0,255}$", r"^((?!dlq).)*$"] {
        assert_eq!(try_match(pattern, &format!("{}queue399", "q".repeat(247))), Some(true));
    }
}

#[test]
fn nested_repetitions_are_fast_but_back_references_have_a_limit() {
    let name = "a".repeat(255);
    assert_eq!(try_match(r"((a+)+)+(.*)*b", &name), Some(false));
    assert_eq!(try_match(r"(.*)(.*)(.*)\1\2\3b", &name), None);
}

/// Valid patterns with the syntax on whose meaning all engines agree.
fn common_pattern() -> impl Strategy<Value = String> {
    let atoms = ["a", "b", "-", ".", "[ab]", "[^a]", r"\w", "(?:a|ab)", "(a|b-)"];
    let counts = ["", "", "", "*", "+", "?", "*?", "{2}", "{1,2}"];
    let repeated = (prop::sample::select(atoms.to_vec()), prop::sample::select(counts.to_vec()));
    let anchor = prop::sample::select(vec!["^", "$", "(?<=a)", "(?<!b-)"]).prop_map(str::to_owned);
    let leaf = prop_oneof![4 => repeated.prop_map(|(atom, count)| format!("{atom}{count}")), 1 => anchor];
    leaf.prop_recursive(4, 16, 2, |inner| {
        let forms = vec!["12", "12", "1|2", "(?:1a)*2", "(?:b1)+2", "(?=1)2", "(?!1)2", "(?>1)2"];
        (prop::sample::select(forms), inner.clone(), inner).prop_map(|(form, one, other)| {
            let part = |sign| match sign {
                '1' => format!("(?:{one})"),
                '2' => format!("(?:{other})"),
                sign => String::from(sign),
            };
            form.chars().map(part).collect()
        })
    })
}

proptest! {
    #[test]
    fn another_engine_gives_the_same_answers(
        pattern in common_pattern(),
        names in prop::collection::vec("[ab-]{0,7}", 20),
    ) {
        let other = fancy_regex::Regex::new(&pattern).unwrap();
        for name in names {
            prop_assert_eq!(try_match(&pattern, &name), other.is_match(&name).ok(), "{}", name);
        }
    }

    #[test]
    fn arbitrary_patterns_cause_no_panic(
        patterns in prop::collection::vec(r"(\(|\)|\(\?|\\|\\1|\\Q|\(x\)|[]\[|*+?{},:<=!>^$#.12ixäE-]){0,9}", 50),
        name in "[xä1\n-]{0,6}",
    ) {
        for pattern in patterns.into_iter().filter_map(|pattern| Pattern::new(pattern).ok()) {
            let _ = pattern.try_match(&name);
        }
    }
}
