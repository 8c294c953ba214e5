"""The implementations that run on the emulator: ours, its demo, and a minimal plugin."""
