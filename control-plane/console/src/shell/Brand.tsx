// The logo and name of the product.

/** The logo, followed by the name. */
export function Brand() {
  return (
    <span className="brand">
      <img src={`${import.meta.env.BASE_URL}favicon.svg`} alt="" width={24} height={24} />
      Gantry
    </span>
  );
}
