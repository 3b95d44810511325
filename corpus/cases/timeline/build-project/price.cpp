int price() { return 1; }
