"""Hypothesis strategies for arbitrary TOML values."""

from hypothesis import strategies as st

keys = st.text(st.characters(exclude_categories=["Cs"]), max_size=6) | st.sampled_from(
    ["a", "b", "[", "]", "#", "="]
)
scalars = (
    st.integers(-9, 9)
    | st.booleans()
    | st.floats(allow_nan=False)
    | st.datetimes()
    | st.text(st.characters(exclude_categories=["Cs"]), max_size=12)
    | st.text("\"\\\n[]{}#=' ,", max_size=12)
)
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(keys, inner, max_size=3)
)
