"""Small executable models of protocols, which share no code with the product."""
