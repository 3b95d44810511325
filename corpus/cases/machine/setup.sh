javac -g -d ../classes Pricing.java
