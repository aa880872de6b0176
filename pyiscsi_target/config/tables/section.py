"""The base class of all config tables."""

from pydantic import BaseModel, ConfigDict


class Section(BaseModel):
    """An immutable table that rejects unknown keys and does not coerce types."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, hide_input_in_errors=True)
