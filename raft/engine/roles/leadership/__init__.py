"""The parts of one leadership: made when it begins, dropped when it ends."""
