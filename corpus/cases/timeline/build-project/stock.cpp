int stock() { return 1; }
