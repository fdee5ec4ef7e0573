//! Expands the manual's syntax notation, in which `[…]` is optional and `a|b` is a choice.

/// Generates every sentence of a grammar, and replaces its placeholders with `words`.
pub(crate) fn generate_sentences(grammar: &str, words: &[(&str, &str)]) -> Vec<String> {
    let fill = |sentence: String| words.iter().fold(sentence, |sentence, (name, word)| sentence.replace(name, word));
    expand_choices(grammar.trim()).into_iter().map(fill).collect()
}

fn expand_choices(grammar: &str) -> Vec<String> {
    let choices: Vec<String> = if let Some((front, rest)) = grammar.rsplit_once('[') {
        let (optional, back) = rest.split_once(']').unwrap();
        vec![format!("{front}{optional}{back}"), format!("{}{back}", front.trim_end())]
    } else if let Some(word) = grammar.split(' ').find(|word| word.contains('|')) {
        // In `key=a|b`, the alternatives are the values.
        let values = word.rsplit('=').next().unwrap();
        values.split('|').map(|value| grammar.replacen(values, value, 1)).collect()
    } else {
        return vec![grammar.to_owned()];
    };
    let mut forms: Vec<String> = choices.iter().flat_map(|choice| expand_choices(choice)).collect();
    forms.sort();
    forms.dedup();
    forms
}

#[test]
fn grammar_expansion_covers_all_choices_and_optional_parts() {
    let all = generate_sentences("A [b|c [d]] [k=x|y]", &[("A", "a")]);
    let fronts = ["a", "a b", "a b d", "a c", "a c d"];
    let mut expected: Vec<String> =
        fronts.iter().flat_map(|front| ["", " k=x", " k=y"].map(|end| format!("{front}{end}"))).collect();
    expected.sort();
    assert_eq!(all, expected);
}
