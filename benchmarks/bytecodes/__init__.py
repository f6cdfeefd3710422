"""The bytecodes and the processor time of a lone write through a follower."""
