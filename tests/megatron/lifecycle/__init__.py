"""How a job starts and ends: signals, stops, its terminal, its files and kills of all of it."""
