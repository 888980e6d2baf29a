"""Large maps: eventual maps that no node copies. Their keys are in an engine for rows, or in the Store."""
